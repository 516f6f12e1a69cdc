// Decides what a key does, by where the focus is.

/** @typedef {Record<string, (() => void) | undefined>} Actions By the name of the key. */
/**
 * @typedef {object} Keyboard
 * @property {Actions} shortcuts They apply outside of fields.
 * @property {HTMLInputElement} filter
 * @property {() => boolean} focusMap Returns false if the map is not shown.
 */

/** The buttons that open the rows of the list or table that is shown. */
function rowButtons() {
  const selector = "main > section:not([hidden]) td:first-child .link";
  return [...document.querySelectorAll(selector)].filter((button) => button instanceof HTMLElement);
}

/** @param {HTMLInputElement | HTMLSelectElement} field @param {Keyboard} keyboard @returns {Actions} */
function inField(field, { filter, focusMap }) {
  const leave = () => {
    if (field.type === "search" && field.value) {
      field.value = "";
      field.dispatchEvent(new Event("input"));
    }
    field.blur();
    focusMap();
  };
  if (field !== filter) return { Escape: leave };

  const rows = rowButtons();
  const toMatches = () => focusMap() || rows[0]?.focus();
  const enter = () => {
    toMatches();
    if (rows.length === 1) rows[0].click();
  };
  return { Escape: leave, ArrowDown: toMatches, Enter: enter };
}

/** @param {EventTarget | null} target @param {Keyboard} keyboard @returns {Actions} */
function actionsAt(target, keyboard) {
  const isField = target instanceof HTMLSelectElement || target instanceof HTMLInputElement;
  if (isField && target.type !== "checkbox") return inField(target, keyboard);

  const rows = rowButtons();
  const index = target instanceof HTMLElement ? rows.indexOf(target) : -1;
  if (index < 0) return keyboard.shortcuts;
  return {
    ...keyboard.shortcuts,
    ArrowDown: () => rows[index + 1]?.focus(),
    ArrowUp: () => (rows[index - 1] ?? keyboard.filter).focus(),
  };
}

/** @param {Keyboard} keyboard */
export function listenToKeys(keyboard) {
  addEventListener("keydown", (event) => {
    if (event.ctrlKey || event.metaKey || event.altKey || event.isComposing) return;
    if (document.querySelector("dialog[open]")) return;

    const action = actionsAt(event.target, keyboard)[event.key];
    if (!action) return;
    event.preventDefault();
    action();
  });
}
