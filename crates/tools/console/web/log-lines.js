// The lines of a log that the page keeps, and the part of each that it shows. Pure.

/** @typedef {{text: string, isMark?: boolean}} Line A mark is the console's own remark, as on missing lines. */

/** `src/logs.rs` asks for as many. */
export const LINES_MAX = 5000;
/** Of all lines together. The newest line is kept whatever its length. */
const CHARACTERS_MAX = 20_000_000;
/** How many characters of a line are shown before the user asks for the rest. */
export const EXCERPT_MAX = 4000;
/** How many characters an excerpt shows before a match that lies far into its line. */
const BEFORE_MATCH = 200;

// biome-ignore-start lint/suspicious/noControlCharactersInRegex: these are the codes of terminals
const TERMINAL_CODES = [
  // Colours, and moves of the cursor.
  /\x1b\[[0-?]*[ -/]*[@-~]/,
  // Titles and links.
  /\x1b[\]P][^\x07\x1b]*(?:\x07|\x1b\\)/,
  // Character sets, and other short codes.
  /\x1b[ -/]*[0-~]/,
  // Control characters other than tabs and line ends.
  /[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]/,
];
// biome-ignore-end lint/suspicious/noControlCharactersInRegex: these are the codes of terminals
const TERMINAL_CODE = new RegExp(TERMINAL_CODES.map(({ source }) => source).join("|"), "g");

/** A line without terminal codes. Text that a terminal would overwrite gets a row of its own. @param {string} text */
export const plain = (text) => text.replace(TERMINAL_CODE, "").split("\r").filter(Boolean).join("\n");

/** The range of a line to show. It has the first match. @param {string} text @param {RegExp} [pattern] */
export function excerpt(text, pattern) {
  const match = pattern?.exec(text);
  const start = match && match.index + match[0].length > EXCERPT_MAX ? Math.max(0, match.index - BEFORE_MATCH) : 0;
  return { start, end: Math.min(text.length, start + EXCERPT_MAX) };
}

/** The newest lines of a log, each whole. */
export class LineBuffer {
  /** @type {Line[]} */
  lines = [];
  /** How many of the lines are no marks. */
  count = 0;
  /** How many lines have had to make room. */
  dropped = 0;
  #characters = 0;

  /** Returns the old lines that have made room. @param {Line[]} added */
  append(added) {
    for (const line of added) {
      this.lines.push(line);
      this.count += line.isMark ? 0 : 1;
      this.#characters += line.text.length;
    }

    let oldest = 0;
    while (this.count > LINES_MAX || (this.count > 1 && this.#characters > CHARACTERS_MAX)) {
      const { text, isMark } = this.lines[oldest++];
      this.count -= isMark ? 0 : 1;
      this.dropped += isMark ? 0 : 1;
      this.#characters -= text.length;
    }
    return this.lines.splice(0, oldest);
  }
}
