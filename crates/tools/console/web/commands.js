// Commands for the user's shell. The page shows them where it does not act itself.

import { h } from "./dom.js";

/** How long the button says that it has copied. */
const CONFIRM_FOR = 2000;

/** A command to paste into a shell, with quotes where an argument needs them. @param {string[]} words */
export function commandLine(...words) {
  return words.map((word) => (/^[\w./:=,@+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`)).join(" ");
}

/** A command with a button that copies it. @param {string} purpose Such as `To undo it`. @param {string} text */
export function command(purpose, text) {
  const code = h("code", {}, text);
  const copy = async () => {
    try {
      await navigator.clipboard.writeText(text);
      button.textContent = "Copied";
    } catch {
      getSelection()?.selectAllChildren(code);
      button.textContent = "Selected";
    }
    setTimeout(() => button.replaceChildren("Copy"), CONFIRM_FOR);
  };

  const button = h("button", { type: "button", class: "plain", "data-key": text, click: copy }, "Copy");
  return h("div", { class: "command" }, h("small", {}, `${purpose}:`), code, button);
}

/**
 * Shows a sentence of the server. If it ends with a colon and a command, that command can be copied. Sentences quote
 * what users wrote, so text with anything that a shell would interpret is never taken for a command.
 * @param {string} sentence
 */
export function advice(sentence) {
  const [, purpose, text] = sentence.match(/^(.*): ((?:isopod|kubectl|helm)(?: [\w./:=,@+-]*[\w/])+)$/) ?? [];
  return text ? command(purpose, text) : h("p", {}, sentence);
}
