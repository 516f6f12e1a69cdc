// The panel's part about the application that the selection belongs to: its health, its restart, and its commands.

import { healthOf, problemsByKey } from "./applications.js";
import { nameOf } from "./cluster.js";
import { command } from "./commands.js";
import { h, refill } from "./dom.js";
import { forgetOvertakenReports, progressOf, restartButton, restartReport } from "./restart.js";
import { versionDetails, versionsSummary } from "./versions.js";
import { link } from "./why.js";

/** @import {Application} from "./cluster.js" */
/** @import {View} from "./main.js" */

const WORKLOADS_MAX = 30;

/** The selection's application. A part that several applications share has none. @param {View} view */
export function ownerOf({ cluster, selected }) {
  const owners = cluster.applications?.items.filter(({ key, workloads, pods, parts }) =>
    [key, ...workloads, ...pods, ...parts].includes(selected),
  );
  return owners?.length === 1 ? owners[0] : undefined;
}

/** @param {Application} application @param {boolean} isOpen */
function upkeep(application, isOpen) {
  const { data, restoreCommand } = application;
  const hasBackup = data.some(({ backup }) => backup?.time);

  return h(
    "details",
    { open: isOpen ? "" : undefined },
    h("summary", {}, ...versionsSummary(application)),
    ...versionDetails(application),
    hasBackup && command("To restore its data from the last backup, run as root on a server", restoreCommand),
  );
}

/** @param {HTMLElement} root @param {View} view */
export function showOwner(root, view) {
  forgetOvertakenReports(view.cluster);
  const application = ownerOf(view);
  root.hidden = !application;
  if (!application) return;

  const { key, name, workloads, versions, data } = application;
  const { state, word, detail } = healthOf(application, view.cluster, problemsByKey(view.cluster));
  // The checks of a broken object say more than this sentence does.
  const remark = !view.cluster.broken.has(view.selected) && detail;
  const others = workloads.filter((workload) => workload !== view.selected).slice(0, WORKLOADS_MAX);

  refill(root, [key, state, word, remark, others, versions, data, progressOf(application)], () => [
    h(
      "div",
      { class: "tools" },
      h("span", {}, h("small", {}, "Application "), h("b", {}, name)),
      h("span", { class: `health ${state}` }, word),
      restartButton(application, view),
    ),
    remark && h("small", {}, remark),
    restartReport(application, view),
    others.length > 0 && h("div", { class: "chips" }, ...others.map((other) => link(nameOf(other), view.select))),
    upkeep(application, Boolean(root.querySelector("details[open]"))),
  ]);
}
