// The answers of `why`: everything that is broken, and the chain of one object.

import { ask, explain, repeat } from "./api.js";
import { MOMENT } from "./chart.js";
import { crashedWithin, keyOf, nameOf } from "./cluster.js";
import { advice, command, commandLine } from "./commands.js";
import { h, note, plural, refill } from "./dom.js";

/** @import {Cluster, Item, Name, Step} from "./cluster.js" */
/** @import {View} from "./main.js" */

const ASK_EVERY = 4000;
const AFFECTED_MAX = 5;
const PROBLEMS_MAX = 100;
const CRASHES_MAX = 10;
/** Problems of these kinds are about no object of the API. */
const UNLINKED = ["Application", "Cluster", "Server", "Task"];
/** Begins the lines of evidence that come from a log. */
const QUOTED = "| ";
const MARKS = { ok: "✓", skipped: "–", stopped: "■", waiting: "…", unknown: "?", broken: "✕" };

/** @param {Name} name @param {(key: string) => void} select */
export function link(name, select) {
  const key = keyOf(name);
  const title = `${name.kind} ${name.namespace ? `${name.namespace}/` : ""}${name.name}`;
  const attributes = { type: "button", class: "chip", title, "data-key": key, click: () => select(key) };
  return h("button", attributes, h("span", {}, `${name.kind} `), name.name);
}

/**
 * The key of the object whose log and history tell more about a step. An object that is missing has neither, unless it
 * was deleted, so the object that names it takes its place.
 * @param {Step} step @param {Pick<View, "cluster" | "selected">} view
 */
export function subjectOf({ cause, object, dependent, changed }, { cluster, selected }) {
  const key = keyOf(object);
  if (!cause?.startsWith("missing-") || cluster.items.has(key)) return key;
  if (dependent) return keyOf(dependent);
  return changed ? key : selected || key;
}

/** Links to objects. With all namespaces, the first one's is named. @param {Name[]} names @param {View} view */
function chips(names, { cluster, select }) {
  const { namespace } = names[0];
  const rest = names.length - 1 - AFFECTED_MAX;
  return h(
    "div",
    { class: "chips" },
    ...names.slice(0, 1 + AFFECTED_MAX).map((name) => link(name, select)),
    rest > 0 && h("small", {}, `and ${rest} more`),
    !cluster.namespace && namespace && h("small", {}, `in ${namespace}`),
  );
}

/** What to do, with buttons that lead to the page's own log and history. @param {Step} step @param {View} view */
function nextSteps(step, view) {
  const { verdict, object, fix, log } = step;
  const { cluster, links, visit } = view;
  const key = subjectOf(step, view);
  /** @param {string} title @param {Parameters<View["visit"]>[0]} place */
  const button = (title, place) => {
    const attributes = { type: "button", class: "plain", "data-key": `${title} ${key}`, click: () => visit(place) };
    return h("button", attributes, title);
  };

  const pod = log && keyOf({ kind: "Pod", namespace: object.namespace, name: log.pod });
  const run = { container: log?.container ?? "", previous: log?.previous ? "true" : "" };
  const hasLog = log || links.podsOf(key).length > 0;
  const buttons = h(
    "div",
    { class: "tools" },
    hasLog && button("Show the log", { selected: pod && cluster.items.has(pod) ? pod : key, tab: "Logs", ...run }),
    button("Show the history", { selected: key, tab: "History" }),
  );

  const hasButtons = (log || verdict === "broken") && !UNLINKED.includes(object.kind);
  const text = log ? "Look for the cause in its log." : fix;
  return text && h("div", { class: "fix" }, advice(text), hasButtons && buttons);
}

/** @param {Step} one @param {View} view @param {Node[]} more */
function step(one, view, ...more) {
  const { verdict, text, evidence = [], changed, deployer, wayBack, takesBack, abandon } = one;
  const occasion = takesBack ? `If this broke it (${takesBack})` : "To undo it instead";
  const log = evidence.filter((line) => line.startsWith(QUOTED)).map((line) => line.slice(QUOTED.length));
  const details = evidence.filter((line) => !line.startsWith(QUOTED));
  return h(
    "li",
    { class: verdict },
    h("span", { class: "mark", role: "img", "aria-label": verdict }, MARKS[verdict]),
    h(
      "div",
      {},
      h("p", {}, text),
      details.length > 0 && h("p", { class: "details" }, details.join("\n")),
      changed && h("p", { class: "changed" }, changed),
      nextSteps(one, view),
      deployer?.advice && h("p", { class: "details" }, `It comes from ${deployer.name}. ${deployer.advice}`),
      wayBack && command(occasion, wayBack),
      abandon && command("To give it up", abandon),
      log.length > 0 && h("pre", {}, log.join("\n")),
      ...more,
    ),
  );
}

/** A pod that runs again is no problem now, but may be the reason for the visit. @param {Item} pod @param {View} view */
function crashStep({ key, crash }, view) {
  const text = `A container ${crash?.how} on ${MOMENT.format(new Date(crash?.time ?? 0))}, and was restarted.`;
  const object = nameOf(key);
  return step({ verdict: "unknown", text, object }, view, chips([object], view));
}

/** @param {Cluster} cluster */
export function problemsTitle({ overview, verdicts }) {
  if (!overview) return "Problems";
  const { length } = overview.problems.filter(({ verdict }) => verdict === "broken" || verdict === "unknown");
  if (length > 0) return plural(length, "problem");

  const unchecked = verdicts?.flatMap(({ uncheckedPages }) => uncheckedPages).length;
  return unchecked ? `${plural(unchecked, "page")} could not be checked` : "Nothing is known to be broken";
}

/** @param {HTMLElement} root @param {View} view */
export function showProblems(root, view) {
  const { cluster } = view;
  const { overview } = cluster;
  const crashed = [...cluster.items.values()].filter(
    (item) => crashedWithin(item, 24) && !cluster.broken.has(item.key),
  );
  crashed.sort((a, b) => (b.crash?.time ?? "").localeCompare(a.crash?.time ?? ""));
  const heading = problemsTitle(cluster);
  refill(root, [overview, heading, crashed.map(({ key, crash }) => [key, crash])], () => {
    const title = h("h2", { class: "problems-title" }, heading);
    if (!overview) return [title, note("Checking…")];
    const { problems, unread, unobserved = [] } = overview;
    const items = problems.slice(0, PROBLEMS_MAX).map((problem) => {
      if (UNLINKED.includes(problem.object.kind)) return step(problem, view);
      const others = problem.affected.filter((name) => keyOf(name) !== keyOf(problem.object));
      // Pods are many, and their workloads say more.
      others.sort((a, b) => Number(a.kind === "Pod") - Number(b.kind === "Pod"));
      // The object's own checks have the details, unless the problem is of a machine.
      const shown = problem.affected.length
        ? { ...problem, evidence: undefined, fix: undefined, log: undefined }
        : problem;
      return step(shown, view, chips([problem.object, ...others], view));
    });
    const isFine = problems.length === 0;
    return [
      title,
      isFine && note("Select an application, or anything on the map, for its checks, history, logs and usage."),
      h("ul", { class: "steps problems" }, ...items),
      problems.length > PROBLEMS_MAX &&
        note(`And ${problems.length - PROBLEMS_MAX} more. Choose a namespace to see them.`),
      unread.length > 0 && note(`Not checked, as you may not read them: ${unread.join(", ")}.`),
      unobserved.length > 0 && note(unobserved.slice(0, 5).join(" ")),
      crashed.length > 0 &&
        h("h2", { class: "crashes" }, `${plural(crashed.length, "pod")} restarted in the last 24 hours`),
      h("ul", { class: "steps" }, ...crashed.slice(0, CRASHES_MAX).map((pod) => crashStep(pod, view))),
    ];
  });
}

/** @param {HTMLElement} root @param {View} view @param {AbortSignal} signal */
export function showWhy(root, view, signal) {
  const { cluster, selected, select } = view;
  const name = nameOf(selected);
  const work = async () => {
    /** @type {{steps: Step[]}} */
    const { steps } = await ask("why", name, signal);
    steps.unshift(...cluster.failedPages.filter(({ affected }) => affected.map(keyOf).includes(selected)));
    /** @param {Step} one */
    const item = (one) => {
      const subject = subjectOf(one, view);
      const isElsewhere = one.verdict === "broken" && subject !== selected;
      return step(one, view, ...(isElsewhere ? [h("div", { class: "chips" }, link(nameOf(subject), select))] : []));
    };
    const scope = name.namespace ? ["-n", name.namespace] : [];
    const probing = commandLine("isopod", "why", `${name.kind.toLowerCase()}/${name.name}`, ...scope);
    refill(root, [steps, cluster.isLoaded], () => [
      h("ol", { class: "steps chain" }, ...steps.map(item)),
      steps.some(({ verdict }) => verdict === "skipped") && command("To also try connections", probing),
    ]);
  };
  refill(root, null, () => [note("Checking…")]);
  repeat(ASK_EVERY, signal, work, (error) => refill(root, explain(error), () => [note(explain(error))]));
}
