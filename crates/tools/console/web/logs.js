// The log of one container of the selection, as it is written, or the last lines of one that failed.

import { explain, lines } from "./api.js";
import { MOMENT } from "./chart.js";
import { nameOf } from "./cluster.js";
import { choice, fill, h, note, plural } from "./dom.js";
import { evidenceOf, gapNotes, NOTHING } from "./evidence.js";

/** @import {View} from "./main.js" */

const LINES_MAX = 5000;
const LINE_MAX = 4000;
/** In one line. */
const MARKS_MAX = 5;
/** A search redraws thousands of lines, so it waits for a pause in the typing. */
const SEARCH_AFTER = 250;
const PODS_MAX = 200;
// biome-ignore lint/suspicious/noControlCharactersInRegex: these are the colour codes of terminals
const COLOURS = /\x1b\[[0-9;]*m/g;

/** @param {string} line */
const plain = (line) => line.slice(0, LINE_MAX).replace(COLOURS, "");

/** The latest lines of a log. With a search, only those that match are shown. */
class Log {
  /** @type {{text: string, element?: HTMLElement}[]} */
  lines = [];
  /** @type {RegExp | undefined} */
  pattern;
  element = h("pre", { class: "log", tabindex: 0, role: "region", "aria-label": "Log" });
  count = h("small");

  /** @param {string[]} texts */
  append(texts) {
    const { element } = this;
    const isAtEnd = element.scrollHeight - element.scrollTop - element.clientHeight < 40;
    const added = texts.map((text) => ({ text, element: this.draw(text) }));
    element.append(...added.flatMap((line) => line.element ?? []));
    this.lines.push(...added);
    for (const line of this.lines.splice(0, this.lines.length - LINES_MAX)) line.element?.remove();

    if (isAtEnd) element.scrollTop = element.scrollHeight;
    const matching = this.pattern ? `${element.childElementCount.toLocaleString("en")} of ` : "";
    this.count.textContent = matching + plural(this.lines.length, "line");
  }

  /** @param {string[]} texts */
  replace(texts) {
    this.lines = [];
    fill(this.element);
    this.append(texts);
  }

  /** @param {string} words Taken literally, in either case. */
  search(words) {
    this.pattern = words ? new RegExp(`(${words.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i") : undefined;
    this.replace(this.lines.map((line) => line.text));
  }

  /** @param {string} text */
  draw(text) {
    if (!this.pattern) return h("div", {}, `${text}\n`);
    const parts = text.split(this.pattern);
    if (parts.length === 1) return undefined;
    const marked = parts.slice(0, 2 * MARKS_MAX).map((part, index) => (index % 2 ? h("mark", {}, part) : part));
    return h("div", {}, ...marked, parts.slice(2 * MARKS_MAX).join(""));
  }
}

/** @param {HTMLElement} root @param {View} view @param {AbortSignal} signal */
export async function showLogs(root, { cluster, links, selected, run }, signal) {
  const pods = links.podsOf(selected);
  pods.sort((a, b) => Number(cluster.broken.has(b.key)) - Number(cluster.broken.has(a.key)));
  let kept = NOTHING;
  const log = new Log();
  const status = note("");
  let round = new AbortController();

  const follow = async () => {
    round.abort();
    round = new AbortController();
    const ended = AbortSignal.any([signal, round.signal]);
    const { namespace, name } = nameOf(pod.value);
    const parameters = { namespace, pod: name, container: container.value, previous: previous.checked ? "true" : "" };
    log.replace([]);
    try {
      for await (const batch of lines("logs", parameters, ended)) {
        log.append(batch.slice(-LINES_MAX).map(plain));
        status.textContent = "Following.";
      }
      status.textContent = log.lines.length ? "The container has ended." : "The container has ended without a word.";
    } catch (error) {
      if (!ended.aborted) status.textContent = explain(error);
    }
  };
  const choosePod = () => {
    const names = pods.find(({ key }) => key === pod.value)?.containers ?? [];
    fill(container, ...names.map((name) => h("option", {}, name)));
    if (names.includes(run.container)) container.value = run.container;
    container.hidden = names.length <= 1;

    const failure = kept.failures[pod.selectedIndex - options.length];
    previousLabel.hidden = Boolean(failure);
    if (!failure) return follow();
    round.abort();
    log.replace(failure.log ? failure.log.trimEnd().split("\n").map(plain) : []);
    status.textContent = `${failure.summary}. Its node has kept these last lines.`;
  };
  /** @type {[string, string][]} */
  const options = pods.slice(0, PODS_MAX).map(({ key }) => [key, nameOf(key).name]);
  const pod = choice("Pod", options, choosePod);
  const container = choice("Container", [], follow);
  const previous = h("input", { type: "checkbox", checked: run.previous ? "" : undefined, change: follow });
  const search = h("input", { type: "search", placeholder: "Search the log", "aria-label": "Search the log" });
  let timer = 0;
  search.addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(() => log.search(search.value), SEARCH_AFTER);
  });
  search.addEventListener("keydown", ({ key }) => {
    if (key === "Enter" || (key === "Escape" && !search.value)) log.element.focus();
  });
  const previousLabel = h("label", { class: "check" }, previous, "Previous run");
  fill(root, h("div", { class: "tools" }, pod, container, previousLabel, search, log.count), status, log.element);
  if (pods.length > 0) choosePod();

  kept = await evidenceOf(selected, "failures", signal);
  const failures = kept.failures.map(({ finished, summary }) =>
    h("option", {}, `${MOMENT.format(new Date(finished))}: ${summary}`),
  );
  if (failures.length > 0) pod.append(h("optgroup", { label: "Failed containers" }, ...failures));
  if (pod.options.length === 0) fill(root, note("There is no pod here that could have a log."));
  else if (pods.length === 0) choosePod();
  root.append(...gapNotes(kept));
}
