// The one button that acts. It asks first, and then shows the progress and the verdict that `src/restart` streams.

import { explain, lines, Refused } from "./api.js";
import { advice } from "./commands.js";
import { byId, h } from "./dom.js";

/** @import {Application} from "./cluster.js" */
/** @import {View} from "./main.js" */
/** @typedef {{state: "waiting" | "ok" | "broken" | "unknown", title: string, lines: string[], refusal?: string}} Progress */

/** The last restart of each application from this page, by its key. @type {Map<string, Progress>} */
const restarts = new Map();

/** @param {Application} application */
export const progressOf = ({ key }) => restarts.get(key);

/** Resolves to whether the user has agreed. @param {Application} application @returns {Promise<boolean>} */
function confirm({ name, namespace, deployer, pulledImages }) {
  const dialog = byId("confirm-restart", HTMLDialogElement);
  const how =
    deployer?.title === "Compose"
      ? "Its services stop and start again, in the order of their dependencies. Services that have finished run again."
      : "Its pods are replaced by new ones.";
  const warning =
    pulledImages.length > 0
      ? ` It pulls ${pulledImages.join(", ")} again, which may install a newer image without a backup, and cannot be undone.`
      : "";
  byId("restart-title", HTMLElement).textContent = `Restart ${name} in ${namespace}?`;
  byId("restart-effect", HTMLElement).textContent = `${how} Visitors may get errors meanwhile.${warning}`;

  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => resolve(dialog.returnValue === "restart"), { once: true });
  });
}

/**
 * Follows the stream to its verdict. Returns nothing if the stream ends without one.
 * @param {Application} application @param {(line: string) => void} report
 * @returns {Promise<{answers: boolean, message?: string} | undefined>}
 */
async function follow({ namespace, argument }, report) {
  for await (const batch of lines("restart", { namespace, name: argument }, undefined, "POST")) {
    for (const event of batch.map((text) => JSON.parse(text))) {
      if ("answers" in event) return event;
      if (event.line) report(event.line);
    }
  }
}

/** @param {Application} application @param {View} view */
async function restart(application, { redraw, refresh }) {
  if (!(await confirm(application))) return;

  /** @type {Progress} */
  const progress = { state: "waiting", title: "Restarting…", lines: [] };
  restarts.set(application.key, progress);
  redraw();

  /** @param {Progress["state"]} state @param {string} title @param {string} [message] */
  const end = (state, title, message) => {
    Object.assign(progress, { state, title });
    progress.lines.push(...(message?.split("\n") ?? []));
  };
  const lost = () =>
    end("unknown", "The connection was lost.", "A restart that has begun goes on. The history shows whether it has.");

  try {
    const verdict = await follow(application, (line) => {
      progress.lines.push(line);
      redraw();
    });
    if (!verdict) lost();
    else if (verdict.answers) end("ok", "Restarted.");
    else end("broken", "The restart has not ended well.", verdict.message);
  } catch (error) {
    // A proxy's error leaves open whether the request has arrived.
    if (error instanceof Refused && error.status < 500) {
      end("broken", "Not restarted.");
      progress.refusal = explain(error);
    } else lost();
  }
  refresh();
}

/** Nothing, unless the login has the right. @param {Application} application @param {View} view */
export function restartButton(application, view) {
  const attributes = {
    type: "button",
    class: "plain",
    "data-key": "restart",
    disabled: progressOf(application)?.state === "waiting" ? "" : undefined,
    click: () => restart(application, view),
  };
  return view.mayRestart && h("button", attributes, "Restart");
}

/** @param {Application} application */
export function restartReport(application) {
  const progress = progressOf(application);
  if (!progress) return undefined;

  const attributes = { class: `restart ${progress.state}`, role: "status" };
  const printed = progress.lines.map((line) => h("p", {}, line));
  return h("div", attributes, h("b", {}, progress.title), ...printed, progress.refusal && advice(progress.refusal));
}
