// The text of the field "Filter". It finds whatever a row or a card shows.

import { isA, nameOf } from "./cluster.js";

/** @import {Item} from "./cluster.js" */
/** @import {Child} from "./dom.js" */

export class Filter {
  /** @param {string} text */
  constructor(text) {
    this.words = text.toLowerCase().split(/\s+/).filter(Boolean);
  }

  /** Whether each word occurs somewhere, in either case. @param {() => Child[]} content Not called without words. */
  matches(content) {
    if (this.words.length === 0) return true;
    const texts = content().map((child) => (typeof child === "string" ? child : child ? child.textContent : ""));
    const text = texts.join("\n").toLowerCase();
    return this.words.every((word) => text.includes(word));
  }

  /** For an object on the map. Only a workload's card shows its kind. @param {string} key @param {Item} [item] */
  matchesCard(key, item) {
    return this.matches(() => {
      const { kind, namespace, name } = nameOf(key);
      const images = item?.images?.map((image) => image.name);
      return [name, namespace, item?.detail, images && !isA(key, "Pod") && kind, ...(images ?? [])];
    });
  }
}
