// What the page says about itself: whether it is up to date, whether its console still exists, and what it has ignored.

import { ask, repeat } from "./api.js";
import { command, commandLine } from "./commands.js";
import { byId, fill, h } from "./dom.js";

/** @import {Cluster} from "./cluster.js" */
/** @import {About} from "./main.js" */

/** How often a closed page asks whether its console is back. */
const REOPEN_EVERY = 10_000;

/** @param {string} text @param {boolean} isMild */
function showBanner(text, isMild = false) {
  const banner = byId("banner", HTMLElement);
  banner.hidden = !text;
  banner.className = isMild ? "mild" : "";
  if (banner.textContent !== text) banner.textContent = text;
}

/** @param {Cluster} cluster @param {boolean} showsMap */
export function showConnection(cluster, showsMap) {
  const trouble = cluster.trouble.map || cluster.trouble.problems;
  const unlisted = showsMap ? cluster.forbidden.filter((kind) => kind !== "Node") : [];
  const omission = unlisted.length ? `Not on the map, as you may not list them: ${unlisted.join(", ")}.` : "";
  showBanner(trouble || omission, !trouble);

  const connection = byId("connection", HTMLElement);
  const word = trouble ? "Outdated" : cluster.isLoaded ? "Live" : "Loading";
  if (connection.textContent !== word) [connection.textContent, connection.className] = [word, word.toLowerCase()];
}

/** Replaces all that the page shows with the reason, and loads it again once the console answers. @param {string} reason */
export function closePage(reason) {
  document.body.className = "closed";
  document.querySelector("main")?.remove();
  showBanner(reason);

  const reopen = () => ask("cluster", {}).then(() => location.reload());
  setTimeout(() => repeat(REOPEN_EVERY, new AbortController().signal, reopen, () => {}), REOPEN_EVERY);
}

/** A browser keeps its login, so that nobody can swap it with a link. @param {NonNullable<About["login"]>} login */
export function explainIgnoredLink({ name, mayRestart }) {
  const notice = byId("notice", HTMLElement);
  const right = mayRestart ? "can restart applications" : "only reads";
  const dismiss = () => notice.remove();

  notice.hidden = false;
  fill(
    notice,
    h("p", {}, `The link was not used: this browser already has the login ${name}, which ${right}.`),
    h("button", { type: "button", class: "icon", "aria-label": "Dismiss", click: dismiss }, "✕"),
    command(
      "To use the link, revoke that login and open the link again",
      commandLine("isopod", "console", "revoke", name),
    ),
  );
}
