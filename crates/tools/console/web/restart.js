// The one button that acts. It asks first, and then shows the progress and the verdict that `src/restart` streams.

import { explain, lines, Refused } from "./api.js";
import { MOMENT } from "./chart.js";
import { advice } from "./commands.js";
import { byId, h } from "./dom.js";

/** @import {Application, Cluster} from "./cluster.js" */
/** @import {View} from "./main.js" */
/**
 * @typedef {object} Progress
 * @property {"waiting" | "ok" | "broken" | "undecided" | "unknown"} state
 * @property {string} title
 * @property {string[]} lines
 * @property {string} [endedAt]
 * @property {boolean} [isConfirmed] Whether a verdict has agreed with it since it ended.
 */

/** The last restart of each application from this page, by its key. @type {Map<string, Progress>} */
const restarts = new Map();
/** The verdicts that the page had when a restart ended. @type {WeakMap<Progress, Cluster["verdicts"]>} */
const staleVerdicts = new WeakMap();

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
      ? ` It pulls ${pulledImages.join(", ")} again. Before it installs another image, the data is saved, as for an update.`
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
 * @returns {Promise<{answers: boolean, undecided?: boolean, message?: string} | undefined>}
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
async function restart(application, { cluster, redraw, refresh }) {
  if (!(await confirm(application))) return;

  /** @type {Progress} */
  const progress = { state: "waiting", title: "Restarting…", lines: [] };
  restarts.set(application.key, progress);
  redraw();

  /** @param {Progress["state"]} state @param {string} title @param {string} [message] */
  const end = (state, title, message) => {
    Object.assign(progress, { state, title, endedAt: new Date().toISOString() });
    staleVerdicts.set(progress, cluster.verdicts);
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
    else if (verdict.undecided) end("undecided", "Restarted, but check that it works.", verdict.message);
    else end("broken", "The restart has not ended well.", verdict.message);
  } catch (error) {
    // A proxy's error leaves open whether the request has arrived.
    if (error instanceof Refused && error.status < 500) end("broken", "Not restarted.", explain(error));
    else lost();
  }
  redraw();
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

/** @param {Application} application @param {View} view */
export function restartReport(application, { redraw }) {
  const progress = progressOf(application);
  if (!progress) return undefined;

  const { state, title, lines, endedAt } = progress;
  const dismiss = () => {
    restarts.delete(application.key);
    redraw();
  };
  const close = { type: "button", class: "icon", "aria-label": "Dismiss", "data-key": "dismiss", click: dismiss };
  const head = h(
    "div",
    { class: "head" },
    h("b", {}, title),
    endedAt && h("small", {}, h("time", { datetime: endedAt }, MOMENT.format(new Date(endedAt)))),
    endedAt && h("button", close, "✕"),
  );
  return h("div", { class: `restart ${state}`, role: "status" }, head, ...lines.map(advice));
}

/**
 * Removes the reports that events have overtaken, such as a failure whose application has been repaired since. A restart
 * can fail while its application answers, so only a report with which a later verdict has agreed can be overtaken.
 * @param {Pick<Cluster, "verdicts">} cluster
 */
export function forgetOvertakenReports({ verdicts }, reports = restarts) {
  for (const [key, progress] of reports) {
    if (!["ok", "broken"].includes(progress.state) || verdicts === staleVerdicts.get(progress)) continue;
    const state = verdicts?.find(({ application }) => application === key)?.state;
    if (!state) continue;

    if ((state === "ok") === (progress.state === "ok")) progress.isConfirmed = true;
    else if (progress.isConfirmed && state !== "waiting") reports.delete(key);
  }
}
