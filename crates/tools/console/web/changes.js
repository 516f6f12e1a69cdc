// An application's list of changes, as `isopod history NAME` prints it, but with the newest first.

import { ask, explain, repeat } from "./api.js";
import { advice, command } from "./commands.js";
import { fill, h, note, refill } from "./dom.js";

/** @import {Application} from "./cluster.js" */
/**
 * @typedef {object} Change
 * @property {string} id
 * @property {string} time
 * @property {string} summary
 * @property {string} [author]
 * @property {"done" | "unfinished" | "cancelled" | "failed" | "takenBack"} state
 * @property {string} [wayBack] The command that undoes it.
 */

const ASK_EVERY = 30_000;
/** How many changes are shown at first. */
const PAGE = 3;
const STATES = {
  done: "",
  unfinished: "unfinished",
  cancelled: "cancelled",
  failed: "failed",
  takenBack: "undone",
};

/** @param {Change} change @param {string | null} hint The undo command that `isopod history` advises instead. */
function row({ id, time, summary, author, state, wayBack }, hint) {
  const facts = [id, new Date(time).toLocaleString(), author, STATES[state]].filter(Boolean);
  const undo = hint ? advice(hint.charAt(0).toUpperCase() + hint.slice(1)) : wayBack && command("To undo it", wayBack);
  return h("li", { "data-change": id }, h("p", {}, summary), h("small", {}, facts.join(" · ")), undo);
}

/**
 * A section that asks for the list only while it is open, because that reads the history of all the application's objects.
 * @param {Application} application @param {AbortSignal} signal
 */
export function changesOf({ namespace, name, argument }, signal) {
  const [list, notes] = [h("ul"), h("div", {}, note("Loading…"))];
  /** @type {{changes: Change[], hint: string | null}} */
  let answer = { changes: [], hint: null };
  let limit = PAGE;
  let round = new AbortController();

  const show = () => {
    const { changes, hint } = answer;
    const shown = changes.slice(-limit).reverse();
    refill(list, [shown, hint], () => shown.map((change, index) => row(change, index === 0 ? hint : null)));
    fill(notes, changes.length === 0 && note("No changes."));
    older.hidden = changes.length <= limit;
  };
  const showMore = () => {
    limit *= 4;
    show();
  };
  const older = h("button", { type: "button", class: "plain", hidden: "", click: showMore }, "Show older changes");

  const toggle = () => {
    round.abort();
    round = new AbortController();
    const ended = AbortSignal.any([signal, round.signal]);
    const work = async () => {
      answer = await ask("changes", { namespace, name: argument }, ended);
      show();
    };
    if (section.open) repeat(ASK_EVERY, ended, work, (error) => fill(notes, note(explain(error))));
  };

  // The attribute `open` sends the first toggle.
  const summary = h("summary", {}, `Changes of ${name}`);
  const section = h("details", { class: "changes", toggle, open: "" }, summary, list, notes, older);
  return section;
}
