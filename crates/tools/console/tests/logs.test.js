// The page's logic for logs, without a browser.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Refused } from "../web/api.js";
import { LogFollower } from "../web/log-follower.js";
import { EXCERPT_MAX, excerpt, LINES_MAX, LineBuffer, plain } from "../web/log-lines.js";

const at = (second) => `2027-01-09T12:00:${String(second).padStart(2, "0")}.000000001Z`;
const line = (second) => `${at(second)} line ${second}`;

function pod(name, { restarts = 0, started = 0, isRunning = true, isDeleting = false } = {}) {
  const run = { restarts, started: at(started), isRunning };
  return { key: `Pod/shop/${name}`, isDeleting, containers: [{ name: "web", run }] };
}

/**
 * Follows the first pod through the steps, and returns what the page shows, with marks in brackets. Each step has the
 * `pods` of its time, and the `stream` that a request gets, which may end with an `error`.
 */
async function follow(steps) {
  const seen = { lines: [], status: "", requests: [] };
  let [step] = steps;
  const page = {
    pod: (key) => step.pods.find((pod) => pod.key === key),
    siblings: () => step.pods,
    append: (lines) => seen.lines.push(...lines.map(({ text, isMark }) => (isMark ? `[${text}]` : text))),
    report: (status) => Object.assign(seen, { status }),
  };
  async function* request(_, { pod }) {
    seen.requests.push(pod);
    yield [];
    for (const line of step.stream ?? []) yield [line];
    if (step.error) throw step.error;
  }

  const follower = new LogFollower({ pod: step.pods[0].key, container: "web", isPrevious: false }, page, request);
  for (step of steps) await follower.step(new AbortController().signal);
  return { ...seen, text: seen.lines.join("\n") };
}

test("terminal codes are removed, and no text with them", () => {
  for (const [given, wanted] of [
    ["\x1b[1;31mred\x1b[0m", "red"],
    ["\x1b[2K\x1b[?25l\x1b[1Astep\x1b(B\x07\r", "step"],
    ["\x1b]0;title\x07see \x1b]8;;http://a\x1b\\this\x1b]8;;\x1b\\", "see this"],
    ["\x1b]no end", "no end"],
    ["10%\r20%\tdone", "10%\n20%\tdone"],
  ]) {
    assert.equal(plain(given), wanted);
  }
});

test("the excerpt of a long line has the match, wherever that is", () => {
  for (const position of [0, EXCERPT_MAX - 2, 4500, 100_000]) {
    const text = `${"x".repeat(position)}CAUSE${"x".repeat(5000)}`;
    const { start, end } = excerpt(text, /cause/i);
    assert.match(text.slice(start, end), /CAUSE/);
    assert.equal(end - start, EXCERPT_MAX);
  }
});

test("lines that make room are counted, and the newest stays whatever its length", () => {
  const buffer = new LineBuffer();
  buffer.append([{ text: "mark", isMark: true }, ...Array.from({ length: LINES_MAX }, () => ({ text: "a" }))]);
  assert.equal(buffer.dropped, 0);

  buffer.append([{ text: "b" }]);
  assert.deepEqual([buffer.count, buffer.dropped], [LINES_MAX, 1]);

  buffer.append([{ text: "c".repeat(30_000_000) }]);
  assert.deepEqual([buffer.count, buffer.dropped], [1, LINES_MAX + 1]);
});

test("a log has a mark at its head only if earlier lines may exist", async () => {
  for (const { name, stream, wanted } of [
    { name: "whole", stream: [at(1), line(1)], wanted: /^line 1$/ },
    { name: "tail", stream: [at(1), line(2)], wanted: /^\[Earlier lines are not shown.*\]\nline 2$/ },
    { name: "rotated", stream: [at(30), line(30)], wanted: /^\[.*rotated.*\]\nline 30$/ },
  ]) {
    assert.match((await follow([{ pods: [pod("a")], stream }])).text, wanted, name);
  }
});

test("after a lost connection no line is repeated, and a gap is marked", async () => {
  const pods = [pod("a")];
  const { lines } = await follow([
    { pods, stream: [at(1), line(1), line(2)], error: new TypeError("network error") },
    { pods, error: new Refused(502, "no server") },
    { pods, stream: [at(1), line(1), line(2), line(3)] },
    { pods, stream: [at(1), line(9)] },
  ]);
  assert.deepEqual(lines, ["line 1", "line 2", "line 3", "[Lines may be missing here.]", "line 9"]);
});

test("an ended run is read once, and the next run follows it", async () => {
  const ended = { pods: [pod("a", { isRunning: false })], stream: [at(1), line(1)] };
  const { status, requests } = await follow([ended, ended]);
  assert.deepEqual([status, requests], ["The container has ended.", ["a"]]);

  const { lines } = await follow([ended, { pods: [pod("a", { restarts: 2, started: 9 })], stream: [at(9), line(9)] }]);
  assert.deepEqual(lines, ["line 1", "[The container has started again. Not shown: 1 run in between.]", "line 9"]);
});

test("a run that ends while the cluster is away may have lost its end", async () => {
  const { text } = await follow([
    { pods: [pod("a")], stream: [at(1), line(1)], error: new TypeError("network error") },
    { pods: [pod("a", { restarts: 1, started: 9 })], stream: [at(9), line(9)] },
  ]);
  assert.match(text, /^line 1\n\[.*may be missing.\]\n\[The container has started again.\]\nline 9$/);
});

test("a rollout goes on with the new pod once the old one has ended", async () => {
  const { text, requests } = await follow([
    { pods: [pod("a"), pod("b")], stream: [at(1), line(1)] },
    { pods: [pod("a", { isDeleting: true }), pod("b"), pod("new")], stream: [at(1), line(1), line(5)] },
    { pods: [pod("b"), pod("new")], stream: [at(3), line(3)] },
  ]);
  assert.deepEqual(requests, ["a", "a", "new"]);
  assert.match(text, /^line 1\nline 5\n\[The pod a has been deleted. The log goes on with new.\]\nline 3$/);
});
