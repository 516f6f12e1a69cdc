// The versions that an application runs, and the newer ones that the last `isopod update` has found.

import { advice, command } from "./commands.js";
import { h } from "./dom.js";
import { ago } from "./storage.js";

/** @import {Application} from "./cluster.js" */
/** @import {Child} from "./dom.js" */
/**
 * @typedef {object} Versions
 * @property {Image[]} images
 * @property {string | null} checkedAt
 * @property {string} checkCommand
 * @property {string | null} updateCommand Only if an image waits that `isopod update` may install.
 * @property {string | null} backupCommand Only if a controller would install the new version.
 */
/**
 * @typedef {object} Image
 * @property {string} program Such as `ghost`.
 * @property {string | null} version
 * @property {string[]} waiting The newer versions.
 * @property {string | null} undone The newer version whose update was undone.
 * @property {string[]} whereToChange
 * @property {string | null} problem Why the last check may have missed something.
 */

/** How many images a row of the list names. */
const IMAGES_MAX = 2;

/** @param {Image} image */
const title = ({ program, version }) => (version ? `${program} ${version}` : program);

/** @param {Versions} versions */
const hasWaiting = ({ images }) => images.some(({ waiting }) => waiting.length > 0);

/** @param {Versions} versions */
function mark(versions) {
  if (hasWaiting(versions)) {
    return h("span", { class: "badge changed" }, versions.updateCommand ? "Update waits" : "Newer version");
  }
  return versions.images.some(({ undone }) => undone) && h("span", { class: "badge warning" }, "Update undone");
}

/** For the application's row in the list. @param {Application} application @returns {Child[]} */
export function versionsCell({ versions }) {
  const known = versions.images.filter(({ version }) => version).map(title);
  const rest = known.length > IMAGES_MAX ? ` and ${known.length - IMAGES_MAX} more` : "";
  return [known.length > 0 && h("small", {}, known.slice(0, IMAGES_MAX).join(", ") + rest), mark(versions)];
}

/** @param {Application} application @returns {Child[]} */
export const versionsSummary = ({ versions }) => ["Versions and backups ", mark(versions)];

/** @param {Application} application @returns {Child[]} */
export function versionDetails({ versions }) {
  const { images, checkedAt, checkCommand, updateCommand, backupCommand } = versions;
  /** @param {Image} image */
  const describe = (image) => [
    h("p", {}, h("b", {}, title(image)), image.waiting.length > 0 && ` → ${image.waiting.join(", ")}`),
    image.undone && h("p", { class: "caution" }, `Newer, but its update was undone: ${image.undone}`),
    image.problem && h("p", { class: "caution" }, `The last check is incomplete: ${image.problem}`),
    ...image.whereToChange.map(advice),
  ];

  const check = checkedAt ? `Checked ${ago(checkedAt)}. To check again` : "To look for newer versions";
  return [
    ...images.flatMap(describe),
    backupCommand && command("Before you change the version, save the data", backupCommand),
    updateCommand && command("To update it, run", updateCommand),
    command(check, checkCommand),
  ];
}
