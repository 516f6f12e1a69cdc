// The panel at the side: all problems, or the selection with its tabs.

import { changesOf } from "./changes.js";
import { isA, nameOf } from "./cluster.js";
import { fill, h, plural, refill, set } from "./dom.js";
import { showFacts } from "./facts.js";
import { LogsTab } from "./logs.js";
import { showManifest } from "./manifest.js";
import { ownerOf, showOwner } from "./owner.js";
import { showTimeline } from "./timeline.js";
import { UsageTab } from "./usage.js";
import { problemsTitle, showProblems, showWhy } from "./why.js";

/** @import {View} from "./main.js" */

export const TABS = ["Why", "History", "Logs", "Usage", "Manifest"];
/** An application without workloads is selected as a whole, and that is no object of the API. */
const APPLICATION_TABS = ["Why", "History"];

export class Panel {
  /** The selection and the tab that the body is of. */
  subject = "none yet";
  /** Empty without a selection. */
  tab = "";
  /** Ends the body's requests. */
  requests = new AbortController();
  /** The tab that is drawn again as the cluster changes. @type {LogsTab | UsageTab | undefined} */
  liveTab;
  /** On a phone, the problems are folded into this button. */
  fold = h("button", {
    type: "button",
    class: "fold",
    "aria-expanded": false,
    click: () => this.setWide(!this.isWide),
  });
  head = h("div", { class: "panel-head" });
  facts = h("dl", { class: "facts" });
  owner = h("div", { class: "owner" });
  body = h("div");
  tabs = h("div", { class: "tabs", role: "tablist" });

  /** @param {HTMLElement} root @param {(tab: string) => void} choose */
  constructor(root, choose) {
    this.root = root;
    const buttons = TABS.map((tab) => h("button", { type: "button", role: "tab", click: () => choose(tab) }, tab));
    for (const [index, button] of buttons.entries()) {
      button.addEventListener("keydown", ({ key }) => {
        const next = buttons[index + (key === "ArrowRight" ? 1 : key === "ArrowLeft" ? -1 : Number.NaN)];
        next?.focus();
        next?.click();
      });
    }
    fill(this.tabs, ...buttons);
    fill(root, this.head, this.facts, this.owner, this.tabs, this.fold, this.body);
  }

  get isWide() {
    return this.root.classList.contains("wide");
  }

  /** A wide panel takes the whole page. @param {boolean} isWide */
  setWide(isWide) {
    this.root.classList.toggle("wide", isWide);
    set(this.fold, { "aria-expanded": isWide });
  }

  stop() {
    this.requests.abort();
    this.subject = "stopped";
  }

  /** @param {View} view */
  show(view) {
    const { selected, cluster } = view;
    const isObject = !isA(selected, "Application");
    const tabs = isObject ? TABS : APPLICATION_TABS;
    const tab = tabs.includes(view.tab) ? view.tab : tabs[0];
    this.head.hidden = this.tabs.hidden = !selected;
    this.fold.hidden = Boolean(selected);
    if (this.tab !== (selected && tab)) {
      this.tab = selected && tab;
      this.setWide(this.tab === "Logs");
    }
    showFacts(this.facts, view);
    showOwner(this.owner, view);

    // Usage begins again when the pods have arrived, and the history when the application has.
    const hasPods = tab === "Usage" && view.links.podsOf(selected).length > 0;
    const owner = tab === "History" ? ownerOf(view) : undefined;
    const subject = selected && `${selected} ${tab} ${hasPods} ${owner?.key}`;
    if (subject !== this.subject) {
      this.stop();
      [this.subject, this.requests] = [subject, new AbortController()];
      const body = h("div", { class: `panel-body${selected && tab === "Logs" ? " logs" : ""}` });
      if (selected) set(body, { role: "tabpanel", "aria-label": tab });
      this.body.replaceWith(body);
      this.body = body;
      const { signal } = this.requests;
      if (selected && tab === "Why") showWhy(body, view, signal);
      if (selected && tab === "History" && isObject) showTimeline(body, nameOf(selected), view.select, signal);
      if (owner) body.prepend(changesOf(owner, signal));
      if (selected && tab === "Manifest") showManifest(body, selected, signal);
      const LiveTab = selected && tab === "Logs" ? LogsTab : selected && tab === "Usage" ? UsageTab : undefined;
      this.liveTab = LiveTab && new LiveTab(body, view, signal);
    }
    if (!selected) {
      const title = problemsTitle(cluster);
      refill(this.fold, title, () => [title]);
      return showProblems(this.body, view);
    }

    this.liveTab?.show(view);
    for (const button of this.tabs.children) {
      set(button, { "aria-selected": button.textContent === tab, tabindex: button.textContent === tab ? 0 : -1 });
      set(button, { hidden: tabs.includes(button.textContent) ? undefined : "" });
    }
    const { kind, namespace, name } = nameOf(selected);
    const item = cluster.items.get(selected);
    const facts = [item?.detail, item?.node && `on ${item.node}`, item?.restarts && plural(item.restarts, "restart")];
    const close = {
      type: "button",
      class: "icon",
      "aria-label": "Close",
      "data-key": "close",
      click: () => view.select(""),
    };
    const widen = {
      type: "button",
      class: "icon widen",
      "aria-label": "Widen or narrow",
      title: "Widen or narrow",
      "data-key": "widen",
      click: () => this.setWide(!this.isWide),
    };
    refill(this.head, [selected, facts], () => [
      h("small", {}, namespace ? `${kind} in ${namespace}` : kind),
      h("h2", {}, name),
      h("small", {}, facts.filter(Boolean).join(" · ")),
      h("button", widen, "↔"),
      h("button", close, "✕"),
    ]);
  }
}
