// The page's decisions that need no browser.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Cluster } from "../web/cluster.js";
import { Filter } from "../web/filter.js";
import { forgetOvertakenReports } from "../web/restart.js";
import { subjectOf } from "../web/why.js";

test("the filter finds a card by each word that it shows", () => {
  const item = { detail: "2/2 ready", images: [{ name: "ghost:6.7.1" }] };
  const finds = (text) => new Filter(text).matchesCard("Deployment/team-07/api", item);

  for (const text of ["", "API", "team-07", " api  team-07 ", "6.7", "deployment", "2/2"]) assert.ok(finds(text), text);
  for (const text of ["api team-08", "07/api"]) assert.ok(!finds(text), text);
});

test("the buttons of a missing object lead to the object that names it", () => {
  const view = { cluster: { items: new Map() }, selected: "Ingress/a/site" };
  const object = { kind: "Service", namespace: "a", name: "postgress" };
  const dependent = { kind: "Deployment", namespace: "a", name: "wiki" };

  for (const { step, wanted } of [
    { step: { cause: "missing-service", dependent, changed: "DB_HOST" }, wanted: "Deployment/a/wiki" },
    { step: { cause: "missing-service" }, wanted: "Ingress/a/site" },
    { step: { cause: "missing-service", changed: "deleted" }, wanted: "Service/a/postgress" },
    { step: { cause: "wrong-selector", dependent }, wanted: "Service/a/postgress" },
  ]) {
    assert.equal(subjectOf({ object, ...step }, view), wanted);
  }
});

test("a restart's report goes once its application has changed since", () => {
  for (const { report, states, stays } of [
    { report: "broken", states: ["broken", "waiting", "ok"], stays: false },
    { report: "broken", states: ["waiting", "ok"], stays: false },
    { report: "ok", states: ["ok", "broken"], stays: false },
    { report: "ok", states: ["ok", "waiting", "ok"], stays: true },
    { report: "broken", states: ["ok", "ok"], stays: true },
    { report: "undecided", states: ["broken", "ok"], stays: true },
  ]) {
    const reports = new Map([["wiki", { state: report }]]);
    for (const state of states) forgetOvertakenReports({ verdicts: [{ application: "wiki", state }] }, reports);
    assert.equal(reports.has("wiki"), stays, `${report}, then ${states}`);
  }
});

test("a map without heartbeats is outdated, and its stream is given up", async ({ mock }) => {
  let stream;
  mock.timers.enable({ apis: ["setTimeout"] });
  mock.getter(globalThis, "localStorage", () => ({ getItem: () => "session" }));
  mock.method(globalThis, "fetch", async (_, { signal }) => {
    signal.addEventListener("abort", () => stream.error(signal.reason));
    return new Response(new ReadableStream({ start: (controller) => (stream = controller) }));
  });
  const cluster = new Cluster("", () => {});
  const watching = cluster.watchMap(new AbortController().signal);

  for (let beat = 0; beat < 5; beat++) {
    stream.enqueue(new TextEncoder().encode("{}\n"));
    await new Promise(setImmediate);
    mock.timers.tick(3000);
    assert.equal(cluster.trouble.map, "");
  }
  mock.timers.tick(10_000);
  await assert.rejects(watching, /does not answer/);
  assert.match(cluster.trouble.map, /does not answer/);
});

test("a map's stream that ends is a failure, so the page says so and connects again soon", async ({ mock }) => {
  mock.getter(globalThis, "localStorage", () => ({ getItem: () => "session" }));
  mock.method(globalThis, "fetch", async () => new Response("{}\n"));
  await assert.rejects(new Cluster("", () => {}).watchMap(new AbortController().signal), /does not answer/);
});
