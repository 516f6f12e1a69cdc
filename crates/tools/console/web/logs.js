// The Logs tab: the choice of a pod and container, or of the last lines of one that failed, and the search.

import { MOMENT } from "./chart.js";
import { isA, nameOf } from "./cluster.js";
import { choice, fill, h, note, refill } from "./dom.js";
import { evidenceOf, gapNotes, NOTHING } from "./evidence.js";
import { LogFollower } from "./log-follower.js";
import { plain } from "./log-lines.js";
import { LogView } from "./log-view.js";
import { ownerOf } from "./owner.js";

/** @import {Item} from "./cluster.js" */
/** @import {View} from "./main.js" */

/** A search redraws thousands of lines, so it waits for a pause in the typing. */
const SEARCH_AFTER = 250;
const PODS_MAX = 200;

/** Puts broken pods first, and pods that are being deleted last. @param {Item[]} pods @param {View} view */
function mostTellingFirst(pods, { cluster }) {
  /** @param {Item} pod */
  const rank = ({ key, isDeleting }) => (isDeleting ? 2 : cluster.broken.has(key) ? 0 : 1);
  return pods.toSorted((a, b) => rank(a) - rank(b));
}

/**
 * Returns a function that lists the pods which can take a pod's place. A StatefulSet's pod comes back under its own name,
 * and a DaemonSet's on its own node.
 * @param {string} key @param {View} view
 */
function siblingsOf(key, { cluster, links }) {
  const workload = links.workloadOf.get(key) ?? key;
  const node = cluster.items.get(key)?.node;
  /** @param {Item} pod */
  const fits = (pod) =>
    isA(workload, "StatefulSet") ? pod.key === key : !isA(workload, "DaemonSet") || pod.node === node;
  return (/** @type {View} */ now) => mostTellingFirst(now.links.pods.get(workload)?.filter(fits) ?? [], now);
}

export class LogsTab {
  log = new LogView();
  status = note("Loading…");
  /** Its values are the keys of pods, and the indexes of kept failures. */
  pod = choice("Pod", [], () => this.choose(this.pod.value));
  container = choice("Container", [], () => this.choose(this.chosen, this.container.value));
  previous = h("input", { type: "checkbox", change: () => this.choose(this.chosen, this.container.value) });
  previousLabel = h("label", { class: "check" }, this.previous, "Previous run");
  /** What the nodes have kept of failed containers, once it has arrived. @type {typeof NOTHING | undefined} */
  kept;
  /** The index of the kept failure that is shown, or empty. */
  failure = "";
  /** @type {LogFollower | undefined} */
  follower;
  /** Ends the follower. */
  round = new AbortController();

  /** @param {HTMLElement} root @param {View} view @param {AbortSignal} signal */
  constructor(root, view, signal) {
    this.view = view;
    this.signal = signal;
    this.previous.checked = Boolean(view.run.previous);

    const { log } = this;
    const search = h("input", { type: "search", placeholder: "Search the log", "aria-label": "Search the log" });
    let timer = 0;
    search.addEventListener("input", () => {
      clearTimeout(timer);
      timer = setTimeout(() => log.search(search.value), SEARCH_AFTER);
    });
    search.addEventListener("keydown", ({ key }) => key === "Enter" && log.element.focus());

    this.tools = h("div", { class: "tools" }, this.pod, this.container, this.previousLabel, search, log.count);
    fill(root, this.tools, this.status, log.dropped, log.element);
    evidenceOf(view.selected, "failures", signal).then((kept) => {
      this.kept = kept;
      root.append(...gapNotes(kept));
      this.show(this.view);
    });
  }

  /** The value of the chosen pod or failure, or empty. */
  get chosen() {
    return this.follower?.source.pod ?? this.failure;
  }

  /** @param {View} view */
  show(view) {
    if (this.signal.aborted) return;
    this.view = view;
    const own = mostTellingFirst(view.links.podsOf(view.selected), view);
    const first = own[0]?.key ?? (view.cluster.isLoaded && this.kept?.failures.length ? "0" : "");
    if (!this.chosen && first) return this.choose(first, view.run.container);

    this.listPods(own);
    this.listContainers();
    this.tools.hidden = this.pod.options.length === 0;
    this.log.element.hidden = !this.chosen;
    if (!this.chosen && this.kept && view.cluster.isLoaded) this.report("There is no pod here that could have a log.");
  }

  /** @param {string} text */
  report(text) {
    if (this.status.textContent !== text) this.status.textContent = text;
  }

  /** Offers the selection's own pods, the other pods of its application, and the kept failures. @param {Item[]} own */
  listPods(own) {
    const owner = ownerOf(this.view);
    const ownKeys = new Set(own.map(({ key }) => key));
    const others = (owner?.workloads ?? []).flatMap((key) => this.view.links.podsOf(key));
    const otherKeys = others.map(({ key }) => key).filter((key) => !ownKeys.has(key));

    const [first, second] = [[...ownKeys], otherKeys].map((keys) => keys.slice(0, PODS_MAX).sort());
    if (this.follower && ![...first, ...second].includes(this.chosen)) first.unshift(this.chosen);
    const { failures } = this.kept ?? NOTHING;

    /** @param {string} key */
    const option = (key) => h("option", { value: key }, nameOf(key).name);
    const failed = () =>
      failures.map(({ finished, summary }, index) =>
        h("option", { value: index }, `${MOMENT.format(new Date(finished))}: ${summary}`),
      );
    refill(this.pod, [first, second, failures.length, this.chosen], () => [
      ...first.map(option),
      second.length > 0 && h("optgroup", { label: `Other pods of ${owner?.name}` }, ...second.map(option)),
      failures.length > 0 && h("optgroup", { label: "Failed containers" }, ...failed()),
    ]);
    if (this.pod.value !== this.chosen) this.pod.value = this.chosen;
  }

  listContainers() {
    const names = this.containersOf(this.chosen);
    const chosen = this.follower?.source.container;
    refill(this.container, [names, chosen], () =>
      names.map((name) => h("option", { selected: name === chosen ? "" : undefined }, name)),
    );
    this.container.hidden = names.length <= 1;
    this.previousLabel.hidden = !this.follower;
  }

  /** @param {string} pod */
  containersOf(pod) {
    return this.view.cluster.items.get(pod)?.containers?.map(({ name }) => name) ?? [];
  }

  /** @param {string} value Of the list of pods. @param {string} container Otherwise the first is shown. */
  choose(value, container = "") {
    this.round.abort();
    this.log.clear();

    const failure = this.kept?.failures[Number(value)];
    this.failure = failure ? value : "";
    this.follower = failure ? undefined : this.follow(value, container);
    if (failure) {
      const lines = failure.log ? failure.log.trimEnd().split("\n") : [];
      this.log.append(lines.map((line) => ({ text: plain(line) })));
      this.report(`${failure.summary}. Its node has kept these last lines.`);
    }
    this.show(this.view);
  }

  /** @param {string} pod @param {string} wanted The container. */
  follow(pod, wanted) {
    const names = this.containersOf(pod);
    const source = { pod, container: names.includes(wanted) ? wanted : names[0], isPrevious: this.previous.checked };
    const siblings = siblingsOf(pod, this.view);
    const follower = new LogFollower(source, {
      pod: (key) => this.view.cluster.items.get(key),
      siblings: () => siblings(this.view),
      append: (lines) => {
        this.log.append(lines);
        // The follower has gone on to another pod.
        if (this.follower && this.pod.value !== this.chosen) this.show(this.view);
      },
      report: (text) => this.report(text),
    });

    this.round = new AbortController();
    this.report("Loading…");
    follower.follow(AbortSignal.any([this.signal, this.round.signal]));
    return follower;
  }
}
