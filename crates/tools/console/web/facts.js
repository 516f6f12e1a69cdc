// What the panel's head lists of the selection: its sites, images, volumes and disks.

import { isA, nameOf } from "./cluster.js";
import { h, plural, refill } from "./dom.js";
import { diskText } from "./storage.js";

/** @import {Item} from "./cluster.js" */
/** @import {View} from "./main.js" */
/** @typedef {NonNullable<Item["images"]>[number]} Image */

const VALUES_MAX = 4;

/** The tag of the first container's image, or the beginning of its digest. @param {Item} item */
export function versionOf({ images }) {
  if (!images?.length) return "";
  const [name, digest] = images[0].name.split("@");
  return name.match(/:([^:/]+)$/)?.[1] ?? digest?.split(":")[1]?.slice(0, 7) ?? "latest";
}

/**
 * An image's name. The beginning of its digest follows if the tag is no version, or is that of another image too.
 * @param {Image} image @param {Image[]} all
 */
function shortName({ name, digest, hasVersion }, all) {
  const [tagged, pinned] = name.split("@sha256:");
  const namesakes = all.filter((other) => other.name.split("@sha256:")[0] === tagged);
  const isAmbiguous = namesakes.some(
    (other) => other.name !== name || (!pinned && other.digest && other.digest !== digest),
  );

  const digits = pinned?.slice(0, 12) ?? digest;
  return digits && (!hasVersion || isAmbiguous) ? `${tagged} · ${digits}` : tagged;
}

/** The images that the pods run, which differ during a rollout, and the template's. @param {Item} item @param {Item[]} pods */
function imagesOf(item, pods) {
  /** @type {Map<string, Set<Item>>} */
  const users = new Map();
  const unused = new Map(item.images?.map((image) => [image.name, image]));
  const all = [item, ...pods].flatMap((user) => user.images ?? []);
  const distinct = [...new Map(all.map((image) => [`${image.name} ${image.digest}`, image])).values()];
  for (const pod of pods) {
    for (const image of pod.images ?? []) {
      const text = shortName(image, distinct);
      users.set(text, (users.get(text) ?? new Set()).add(pod));
      unused.delete(image.name);
    }
  }
  const used = [...users].map(([text, { size }]) => (size < pods.length ? `${text} (${plural(size, "pod")})` : text));
  return [...unused.values()].map((image) => shortName(image, distinct)).concat(used.sort());
}

/** @param {string} title @param {HTMLElement[]} values */
function row(title, values) {
  if (values.length === 0) return [];
  const rest = values.slice(VALUES_MAX);
  const more = rest.length > 0 && h("details", {}, h("summary", {}, `${rest.length} more`), ...rest);
  return [h("dt", {}, title), h("dd", {}, ...values.slice(0, VALUES_MAX), more)];
}

/** Without a selection, it lists all sites. @param {HTMLElement} root @param {View} view */
export function showFacts(root, { cluster, links, related, selected, select }) {
  const item = cluster.items.get(selected);
  const routes = !selected ? Object.keys(cluster.sites) : isA(selected, "Node") ? [] : [...(related ?? [])];
  const sites = [...new Set(routes.flatMap((key) => cluster.sites[key] ?? []))].sort();
  const pods = item?.images ? links.podsOf(selected) : [];
  const images = item ? imagesOf(item, pods) : [];
  const claims = [...new Set((pods.length ? pods : [item]).flatMap((user) => user?.claims ?? []))].sort();
  const disks = (cluster.disks?.[selected] ?? []).map((disk) => `${diskText(disk)} for ${disk.holds}`);

  /** @param {string} url */
  const site = (url) => h("a", { href: url, target: "_blank", rel: "noopener noreferrer" }, url);
  /** @param {string} name */
  const claim = (name) => {
    const key = `PersistentVolumeClaim/${nameOf(selected).namespace}/${name}`;
    return h("button", { type: "button", class: "link", "data-key": key, click: () => select(key) }, name);
  };
  /** @param {string} text */
  const line = (text) => h("div", {}, text);
  refill(root, [selected, sites, images, claims, disks], () => [
    ...row("Sites", sites.map(site)),
    ...row("Images", images.map(line)),
    ...row("Volumes", claims.map(claim)),
    ...row("Disks", disks.map(line)),
  ]);
}
