// An application's list of changes, as `isopod history NAME --list` prints it, the newest first.

import { ask, explain, repeat } from "./api.js";
import { fill, h, note, refill } from "./dom.js";

/**
 * @typedef {object} Change
 * @property {string} id
 * @property {string} time
 * @property {string} summary
 * @property {string} [author]
 * @property {"done" | "unfinished" | "cancelled" | "failed" | "takenBack"} state
 * @property {string} [wayBack] The command that takes it back.
 */

const ASK_EVERY = 30_000;
const SHOWN_MAX = 10;
const STATES = {
  done: "",
  unfinished: "unfinished",
  cancelled: "cancelled",
  failed: "failed",
  takenBack: "taken back",
};

/** @param {Change} change */
function row({ id, time, summary, author, state, wayBack }) {
  const facts = [id, new Date(time).toLocaleString(), author, STATES[state]].filter(Boolean);
  return h(
    "li",
    {},
    h("p", {}, summary),
    h("p", { class: "details" }, facts.join(" · ")),
    wayBack && h("p", { class: "details" }, wayBack),
  );
}

/**
 * A section that asks for the list only while it is open, because that reads the history of all the application's objects.
 * @param {{namespace: string, name: string}} application @param {AbortSignal} signal
 */
export function changesOf({ namespace, name }, signal) {
  const [list, notes] = [h("ul"), h("div")];
  let round = new AbortController();

  const toggle = () => {
    round.abort();
    round = new AbortController();
    const ended = AbortSignal.any([signal, round.signal]);
    const work = async () => {
      /** @type {{changes: Change[]}} */
      const { changes } = await ask("changes", { namespace, name }, ended);
      refill(list, changes, () => changes.slice(-SHOWN_MAX).reverse().map(row));
      fill(notes, changes.length > SHOWN_MAX && note("isopod history shows older changes."));
    };
    if (section.open) repeat(ASK_EVERY, ended, work, (error) => fill(notes, note(explain(error))));
  };
  const section = h("details", { toggle }, h("summary", {}, `Changes of ${name}`), list, notes);
  return section;
}
