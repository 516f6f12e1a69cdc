// The first view: each application with its versions, health, links, usage, last change and last backup.

import { crashedWithin, keyOf, nameOf } from "./cluster.js";
import { h, note, refill } from "./dom.js";
import { ago, table } from "./storage.js";
import { byteSize, cores } from "./usage.js";
import { versionsCell } from "./versions.js";

/** @import {Application, Cluster} from "./cluster.js" */
/** @import {Child} from "./dom.js" */
/** @import {View} from "./main.js" */
/** @typedef {{state: string, word: string, detail?: string, key?: string}} Health `key` is the object at fault. */

/** The filter finds the others. */
const ROWS_MAX = 300;
const ADDRESSES_MAX = 3;
const HEADS = ["Application", "Health", "Links", "Usage", "Last change", "Last backup"];
/** The order of the rows. Those that need no attention are not told apart. */
const URGENT = ["broken", "waiting", "warning"];
const ROUTES = ["Ingress", "HTTPRoute"];
const BACKENDS = ["Service", "Deployment", "StatefulSet", "DaemonSet", "Pod"];

/** The worst problem that concerns each object. The worst come first in the overview. @param {Cluster} cluster */
export function problemsByKey({ overview }) {
  const problems = overview?.problems.filter(({ verdict }) => verdict === "broken" || verdict === "unknown") ?? [];
  const pairs = problems.flatMap((problem) =>
    [problem.object, ...problem.affected].map((name) => /** @type {const} */ ([keyOf(name), problem])),
  );
  return new Map(pairs.reverse());
}

/**
 * Applications may share a route. So a problem behind a route counts only through the objects behind it.
 * @param {string} key One of an application's objects.
 * @param {{object: import("./cluster.js").Name} | undefined} problem
 */
function isOwnProblem(key, problem) {
  if (!problem) return false;
  const { kind, namespace } = nameOf(key);
  return !(ROUTES.includes(kind) && BACKENDS.includes(problem.object.kind) && problem.object.namespace === namespace);
}

/**
 * The word is the server's verdict. The problems add a cause, and keep it from being green.
 * @param {Application} application @param {Cluster} cluster @param {ReturnType<typeof problemsByKey>} problems
 * @returns {Health}
 */
export function healthOf({ key: own, workloads, pods, parts, deployer, readiness }, cluster, problems) {
  // Verdicts arrive less often than the list. One with another readiness is out of date.
  const verdict = cluster.verdicts?.find((one) => one.application === own && one.readiness === readiness);
  const { word = "Checking…", state = "idle", faults = [], uncheckedPages = [] } = verdict ?? {};

  const keys = [...workloads, ...pods, ...parts].filter((key) => isOwnProblem(key, problems.get(key)));
  const broken = keys.find((key) => problems.get(key)?.verdict === "broken");
  const key = broken ?? keys[0];
  const crash = pods.some((pod) => crashedWithin(cluster.items.get(pod), 1))
    ? "A container crashed in the last hour."
    : undefined;
  const unchecked = uncheckedPages.length > 0 ? `Could not be requested: ${uncheckedPages.join(", ")}` : undefined;
  const detail = problems.get(key)?.text ?? deployer?.error ?? faults[0]?.text ?? crash ?? unchecked;

  if (broken) return { state: "broken", word, detail, key };
  if (state !== "ok") return { state, word, detail, key };
  return { state: detail ? "warning" : cluster.overview ? "ok" : "idle", word, detail, key };
}

/** @param {Application} application @param {View} view */
function usageOf({ pods }, { usage }) {
  const amounts = pods.map((key) => usage.latest(key)).filter((amount) => !!amount);
  if (amounts.length === 0) return [];
  const [cpu, memory] = [0, 1].map((index) => amounts.reduce((sum, amount) => sum + amount[index], 0));
  return [byteSize(memory), `${cores(cpu)} CPU`];
}

/** The workload that visitors reach, rather than its database. @param {Application} application */
function frontOf({ key, addresses, workloads }) {
  const served = addresses.filter(({ workload }) => workload);
  return (served.find(({ url }) => url) ?? served[0])?.workload ?? workloads[0] ?? key;
}

/** What a row shows only in part, for the filter. @param {Application} application */
const abbreviated = ({ workloads, addresses, versions }) => [
  ...workloads.map((key) => nameOf(key).name),
  ...addresses.map(({ text }) => text),
  ...versions.images.map(({ program, version }) => `${program} ${version ?? ""}`),
];

/** @param {string} time */
const moment = (time) => h("time", { datetime: time, title: time }, ago(time));

/** @param {Application} application @returns {Child[]} */
function linksCell({ addresses }) {
  const distinct = [...new Map(addresses.map((address) => [address.text, address])).values()];
  const shown = distinct.map(({ text, url }) =>
    url
      ? h("a", { href: url, target: "_blank", rel: "noopener noreferrer" }, text.replace(/^https?:\/\/|\/$/g, ""))
      : h("div", {}, text),
  );
  const rest = shown.slice(ADDRESSES_MAX);
  const more = rest.length > 0 && h("details", {}, h("summary", {}, `${rest.length} more`), ...rest);
  return [...shown.slice(0, ADDRESSES_MAX), more];
}

/** What it only reads is not its own to lose. @param {Application} application @returns {Child[]} */
function backupCell({ data }) {
  const own = data.filter(({ isReadOnly, backup }) => !isReadOnly || backup?.time);
  if (own.length === 0) return [h("small", {}, "no data")];
  if (own.every(({ backup }) => !backup)) return [h("small", {}, "not known")];

  const [oldest] = own.flatMap(({ backup }) => backup?.time ?? []).sort();
  const remark = own.find(({ backup }) => backup?.remark)?.backup?.remark;
  if (!oldest) return [h("span", { class: "caution" }, "No current backup"), remark && h("small", {}, remark)];

  const missing = [...new Set(own.filter(({ backup }) => !backup?.time).map(({ name }) => name))];
  const flaw = missing.length > 0 ? `without ${missing.join(", ")}` : remark;
  return [moment(oldest), flaw && h("small", { class: "caution" }, flaw)];
}

/** @param {HTMLElement} root @param {View} view */
export function showApplications(root, view) {
  const { cluster, filter, onlyBroken, open } = view;
  const listing = cluster.applications;
  const problems = problemsByKey(cluster);
  const all = (listing?.items ?? []).map((application) => ({
    application,
    health: healthOf(application, cluster, problems),
    usage: usageOf(application, view),
  }));

  /** @typedef {(typeof all)[number]} Row */

  /** @param {Application} application @param {Health} health */
  const nameCell = (application, health) => {
    const { key, name, namespace, deployer } = application;
    const target = health.key ?? frontOf(application);
    const attributes = { type: "button", class: "link", "data-key": key, click: () => open(target) };
    const facts = [namespace, deployer?.title];
    return [
      h("b", {}, h("button", attributes, name)),
      h("small", {}, facts.filter(Boolean).join(" · ")),
      ...versionsCell(application),
    ];
  };
  /** @param {Application} application */
  const changeCell = ({ change }) =>
    change
      ? [moment(change.time), h("small", { title: `${change.author}: ${change.object}` }, change.author)]
      : [h("small", {}, listing?.hasHistory ? "none lately" : "not known")];
  /** @param {Row} row @returns {Child[][]} */
  const cells = ({ application, health, usage }) => [
    nameCell(application, health),
    [
      h("span", { class: `health ${health.state}` }, health.word),
      health.detail && h("small", { title: health.detail }, health.detail),
    ],
    linksCell(application),
    [usage[0], usage[1] && h("small", {}, usage[1])],
    changeCell(application),
    backupCell(application),
  ];

  /** @param {Row} row */
  const isWanted = (row) =>
    (!onlyBroken || row.health.state === "broken") &&
    filter.matches(() => [...cells(row).flat(), ...abbreviated(row.application)]);
  /** @param {Row} row */
  const rank = ({ application, health }) =>
    URGENT.includes(health.state) ? URGENT.indexOf(health.state) : application.namespace.startsWith("kube-") ? 4 : 3;
  const wanted = all.filter(isWanted).sort((a, b) => rank(a) - rank(b));
  const rows = wanted.slice(0, ROWS_MAX);

  const minute = Math.floor(Date.now() / 60_000);
  const unread = listing?.unread ?? [];
  const nothing =
    cluster.trouble.applications ||
    (!listing ? "Loading…" : all.length ? "Nothing matches." : "Nothing runs here yet.");
  refill(root, [rows, wanted.length, unread, nothing, minute], () => [
    rows.length ? table(HEADS, rows.map(cells)) : note(nothing),
    wanted.length > ROWS_MAX && note(`And ${wanted.length - ROWS_MAX} more. The filter finds them.`),
    unread.length > 0 && note(`This may be incomplete, as these could not be read: ${unread.join(", ")}.`),
  ]);
}
