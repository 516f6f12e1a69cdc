// Draws a log. Wherever text is left out, a mark says so.

import { fill, h, plural } from "./dom.js";
import { excerpt, LineBuffer } from "./log-lines.js";

/** @import {Line} from "./log-lines.js" */

/** How many matches are highlighted in one line. */
const HIGHLIGHTS_MAX = 5;

/** @param {string} text @param {RegExp} [pattern] */
function highlighted(text, pattern) {
  if (!pattern) return [text];
  const parts = text.split(pattern);
  const first = parts.slice(0, 2 * HIGHLIGHTS_MAX).map((part, index) => (index % 2 ? h("mark", {}, part) : part));
  return [...first, parts.slice(2 * HIGHLIGHTS_MAX).join("")];
}

/** A line, with buttons in place of the ends of a long one. @param {string} text @param {RegExp} [pattern] */
function row(text, pattern) {
  const showAll = () => fill(element, ...highlighted(text, pattern), "\n");
  /** @param {number} count */
  const cut = (count) =>
    count > 0 && h("button", { type: "button", class: "cut", click: showAll }, `… ${plural(count, "more character")}`);

  const { start, end } = excerpt(text, pattern);
  const shown = highlighted(text.slice(start, end), pattern);
  const element = h("div", {}, cut(start), ...shown, cut(text.length - end), !pattern && "\n");
  return element;
}

/** With a search, only the lines that match are shown, and the marks. */
export class LogView {
  element = h("pre", { class: "log", tabindex: 0, role: "region", "aria-label": "Log" });
  count = h("small");
  /** Stands outside the lines, so that it stays in sight. */
  dropped = h("p", { class: "warning-note", hidden: "" });
  #buffer = new LineBuffer();
  /** @type {Map<Line, HTMLElement>} */
  #rows = new Map();
  /** @type {RegExp | undefined} */
  #pattern;

  /** @param {Line[]} lines */
  append(lines) {
    const { element } = this;
    const isAtEnd = element.scrollHeight - element.scrollTop - element.clientHeight < 40;

    const dropped = new Set(this.#buffer.append(lines));
    for (const line of dropped) {
      this.#rows.get(line)?.remove();
      this.#rows.delete(line);
    }
    this.#draw(lines.filter((line) => !dropped.has(line)));
    if (isAtEnd) element.scrollTop = element.scrollHeight;
  }

  clear() {
    this.#buffer = new LineBuffer();
    this.#redraw();
  }

  /** @param {string} words Taken literally, in either case. */
  search(words) {
    this.#pattern = words ? new RegExp(`(${words.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i") : undefined;
    this.#redraw();
  }

  #redraw() {
    this.#rows.clear();
    fill(this.element);
    this.#draw(this.#buffer.lines);
    this.element.scrollTop = this.element.scrollHeight;
  }

  /** @param {Line[]} lines */
  #draw(lines) {
    const pattern = this.#pattern;
    for (const line of lines) {
      if (!line.isMark && pattern && !pattern.test(line.text)) continue;
      const element = line.isMark ? h("div", { class: "gap" }, line.text) : row(line.text, pattern);
      this.#rows.set(line, element);
      this.element.append(element);
    }

    const { count, dropped } = this.#buffer;
    const matching = pattern && [...this.#rows.keys()].filter((line) => !line.isMark).length;
    this.count.textContent = (pattern ? `${matching?.toLocaleString("en")} of ` : "") + plural(count, "line");
    this.dropped.hidden = dropped === 0;
    this.dropped.textContent = `The page has dropped ${plural(dropped, "older line")}, which the search skips too.`;
  }
}
