// The state of the page, and the controls and shortcuts that change it.

import { ask, explain, signIn } from "./api.js";
import { showApplications } from "./applications.js";
import { Cluster, isA } from "./cluster.js";
import { byId, fill, h, set } from "./dom.js";
import { Filter } from "./filter.js";
import { listenToKeys } from "./keyboard.js";
import { Links } from "./layout.js";
import { MapView } from "./map.js";
import { showNodes } from "./nodes.js";
import { Panel, TABS } from "./panel.js";
import { closePage, explainIgnoredLink, showConnection } from "./status.js";
import { showStorage } from "./storage.js";
import { showTimeline } from "./timeline.js";
import { Usage } from "./usage.js";

/**
 * What the parts of the page draw from.
 * @typedef {object} View
 * @property {Cluster} cluster
 * @property {Links} links
 * @property {Usage} usage
 * @property {string} selected A key, or empty.
 * @property {Set<string> | undefined} related To the selection, if that is on the map.
 * @property {string} tab
 * @property {Filter} filter
 * @property {boolean} onlyBroken
 * @property {(key: string) => boolean} isWanted Whether the filters leave an object on the map.
 * @property {(key: string) => void} select
 * @property {(key: string) => void} open Selects it, and shows the view that has it.
 * @property {(place: Partial<typeof state>) => void} visit Goes to a selection and one of its tabs.
 * @property {{container: string, previous: string}} run Which log the tab shows first. Both may be empty.
 * @property {boolean} mayRestart
 * @property {() => void} redraw
 * @property {() => void} refresh Asks everything again at once.
 */

/**
 * The answer to the question `cluster`.
 * @typedef {object} About
 * @property {string} name
 * @property {string} user
 * @property {{name: string, mayRestart: boolean} | null} login Null on loopback.
 * @property {string[]} namespaces
 * @property {string} namespace
 * @property {boolean} seesAll
 */

/** Changes in the cluster are drawn together, at most this often. */
const DRAW_EVERY = 250;
const VIEWS = ["applications", "map", "storage", "timeline"];
/** On a phone, a selection takes the whole screen. `console.css` has the same width. */
const PHONE = matchMedia("(max-width: 700px)");

const namespace = byId("namespace", HTMLSelectElement);
const filter = byId("filter", HTMLInputElement);
const onlyBroken = byId("only-broken", HTMLInputElement);
const help = byId("help", HTMLDialogElement);
const map = new MapView(byId("map", HTMLElement), byId("columns", HTMLElement));
const panel = new Panel(byId("panel", HTMLElement), (tab) => change({ tab }));

/** It is kept in the address, so that reloading and going back work. */
const state = { view: VIEWS[0], namespace: "", selected: "", tab: TABS[0], container: "", previous: "" };
let cluster = new Cluster("", changed);
let links = new Links(cluster);
let usage = new Usage();
let [watching, sampling, listing] = [new AbortController(), new AbortController(), new AbortController()];
let owning = new AbortController();
let isDrawDue = false;
let isClosed = false;
let mayRestart = false;

function changed() {
  if (isDrawDue) return;
  isDrawDue = true;
  setTimeout(() => {
    isDrawDue = false;
    links = new Links(cluster);
    draw();
  }, DRAW_EVERY);
}

/** @param {string} selected */
function select(selected) {
  if (isA(selected, "PersistentVolumeClaim") && state.view === "map")
    return change({ selected, view: "storage", tab: TABS[0] });
  change({ selected, tab: state.view === "timeline" && selected ? "History" : state.tab });
}

/** @param {string} selected */
function open(selected) {
  if (PHONE.matches || isA(selected, "Application")) return change({ selected, tab: TABS[0] });
  change({ selected, view: isA(selected, "PersistentVolumeClaim") ? "storage" : "map", tab: TABS[0] });
}

function draw() {
  if (document.hidden || isClosed) return;
  if (cluster.closure) return close(cluster.closure);

  const { selected, tab } = state;
  const words = new Filter(filter.value);
  /** @param {string} key */
  const isWanted = (key) =>
    words.matchesCard(key, cluster.items.get(key)) && (!onlyBroken.checked || cluster.broken.has(key));
  const related = cluster.items.has(selected) || links.cards.has(selected) ? links.related(selected) : undefined;
  const filters = { filter: words, onlyBroken: onlyBroken.checked, isWanted };
  const actions = { select, open, visit: change, mayRestart, redraw: draw, refresh: watch };
  const run = { container: state.container, previous: state.previous };
  const view = { cluster, links, usage, selected, related, tab, run, ...filters, ...actions };
  document.body.classList.toggle("has-selection", Boolean(selected));
  for (const name of VIEWS) {
    byId(`${name}-view`, HTMLElement).hidden = state.view !== name;
    set(byId(`show-${name}`, HTMLElement), { "aria-pressed": state.view === name });
  }
  filter.hidden = byId("only-broken-label", HTMLElement).hidden = state.view === "timeline";
  if (state.view === "applications") showApplications(byId("applications-view", HTMLElement), view);
  if (state.view === "storage") showStorage(byId("storage-view", HTMLElement), view);
  if (state.view === "map") {
    showNodes(byId("nodes", HTMLElement), view);
    map.show(view);
  }
  panel.show(view);
  showConnection(cluster, state.view === "map");
}

/** Ends all requests, and shows only the reason. @param {string} reason */
function close(reason) {
  isClosed = true;
  for (const requests of [watching, sampling, listing, owning]) requests.abort();
  panel.stop();
  closePage(reason);
}

/** A hidden tab lets go of its streams: all tabs share six connections. */
function watch() {
  if (isClosed) return;
  watching.abort();
  watching = new AbortController();
  if (document.hidden) panel.stop();
  else cluster.follow(watching.signal);
  list();
  followApplications();
}

const needsApplications = () => Boolean(state.selected) || state.view === "applications" || state.view === "storage";

function followApplications() {
  owning.abort();
  owning = new AbortController();
  if (!document.hidden && needsApplications()) cluster.followApplications(owning.signal);
}

function list() {
  listing.abort();
  listing = new AbortController();
  if (document.hidden) return;
  if (state.view === "storage") cluster.followVolumes(listing.signal);
  if (state.view !== "timeline") return;
  showTimeline(byId("timeline-view", HTMLElement), { namespace: state.namespace }, select, listing.signal);
}

function enterNamespace() {
  if (![...namespace.options].some((option) => option.value === state.namespace)) {
    namespace.append(h("option", { value: state.namespace }, state.namespace || "All namespaces"));
  }
  namespace.value = state.namespace;
  [cluster, usage] = [new Cluster(state.namespace, changed), new Usage()];
  links = new Links(cluster);
  sampling.abort();
  sampling = new AbortController();
  usage.follow(state.namespace, sampling.signal, changed);
  watch();
}

/** @param {Partial<typeof state>} changes */
function change(changes, isNew = true) {
  if (isClosed) return;
  const before = { ...state };
  const neededApplications = needsApplications();
  Object.assign(state, { container: "", previous: "" }, changes);
  // Otherwise the next selection would hide the map behind its log.
  if (!state.selected && state.tab === "Logs") state.tab = TABS[0];
  const { container, previous, ...place } = state;
  const address = `#${new URLSearchParams({ ...place, ...(container && { container, previous }) })}`;
  if (isNew && address !== location.hash) history.pushState(null, "", address);
  if (state.namespace !== before.namespace) enterNamespace();
  else if (state.view !== before.view) list();
  if (needsApplications() !== neededApplications) followApplications();
  draw();
}

/** @param {string} otherwise The namespace, if the address names none. */
function fromAddress(otherwise) {
  const given = new URLSearchParams(location.hash.slice(1));
  return {
    view: VIEWS.find((view) => view === given.get("view")) ?? VIEWS[0],
    namespace: given.get("namespace") ?? otherwise,
    selected: given.get("selected") ?? "",
    tab: TABS.find((tab) => tab === given.get("tab")) ?? TABS[0],
    container: given.get("container") ?? "",
    previous: given.get("previous") ?? "",
  };
}

/** @param {string} view */
function showView(view) {
  panel.setWide(false);
  change({ view });
}

function showMap() {
  showView("map");
  map.focus();
}

/** Goes to the search of the open log or timeline, or else to the filter. */
function search() {
  const field =
    panel.root.querySelector("input[type=search]") ??
    document.querySelector("#timeline-view:not([hidden]) input[type=search]");
  if (field instanceof HTMLInputElement) return field.select();
  showView(state.view === "timeline" ? "map" : state.view);
  filter.select();
}

function focusMap() {
  const isShown = state.view === "map" && !panel.isWide;
  if (isShown) map.focus();
  return isShown;
}

const shortcuts = {
  ...Object.fromEntries(TABS.map((tab, index) => [index + 1, () => change({ tab })])),
  Escape: () => {
    panel.setWide(false);
    change({ selected: "" });
    focusMap();
  },
  a: () => showView("applications"),
  m: showMap,
  s: () => showView("storage"),
  t: () => showView("timeline"),
  w: () => panel.setWide(Boolean(state.selected) && !panel.isWide),
  n: () => namespace.focus(),
  b: () => onlyBroken.click(),
  "/": search,
  "?": () => help.showModal(),
};

function switchTheme() {
  const { dataset } = document.documentElement;
  const isDark = dataset.theme ? dataset.theme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  dataset.theme = isDark ? "light" : "dark";
  localStorage.setItem("theme", dataset.theme);
}

async function start() {
  const hasIgnoredLink = await signIn();
  /** @type {About} */
  const about = await ask("cluster", {});
  mayRestart = about.login?.mayRestart ?? false;
  if (hasIgnoredLink && about.login) explainIgnoredLink(about.login);
  document.title = `${about.name} · Isopod`;
  const user = about.login ? `${about.user} (${about.login.name})` : about.user;
  // The header may have to shorten these.
  Object.assign(byId("cluster", HTMLElement), { textContent: about.name, title: about.name });
  Object.assign(byId("user", HTMLElement), { textContent: user, title: user });
  const names = about.namespaces.length ? about.namespaces : [about.namespace];
  const all = about.seesAll && h("option", { value: "" }, "All namespaces");
  fill(namespace, all, ...names.map((name) => h("option", {}, name)));
  const usual = about.seesAll ? "" : about.namespace;

  set(namespace, { change: () => change({ namespace: namespace.value, selected: "" }) });
  set(filter, { input: draw });
  set(onlyBroken, { change: draw });
  for (const view of VIEWS) set(byId(`show-${view}`, HTMLElement), { click: () => showView(view) });
  set(byId("show-help", HTMLElement), { click: () => help.showModal() });
  set(byId("theme", HTMLElement), { click: switchTheme });
  listenToKeys({ shortcuts, filter, focusMap });
  addEventListener("popstate", () => change(fromAddress(usual), false));
  document.addEventListener("visibilitychange", watch);
  Object.assign(state, fromAddress(usual));
  enterNamespace();
  draw();
}

set(document.documentElement, { "data-theme": localStorage.getItem("theme") ?? undefined });
// A new link differs only in its fragment, which loads nothing by itself.
addEventListener("hashchange", () => /^#(token|login)=/.test(location.hash) && location.reload());
start().catch((error) => close(explain(error)));
