// The storage view: the nodes' disks, and the claims and bind mounts with their use and last backup.

import { isA, nameOf } from "./cluster.js";
import { h, meter, note, refill } from "./dom.js";
import { byteSize } from "./usage.js";
import { link } from "./why.js";

/** @import {Data, Disk, Volume} from "./cluster.js" */
/** @import {Child} from "./dom.js" */
/** @import {View} from "./main.js" */

/** The filter finds the others. */
const ROWS_MAX = 300;
const AGO = new Intl.RelativeTimeFormat("en");

/** In percent. @param {Disk} disk */
export const diskShare = ({ available, capacity }) => Math.round(100 * (1 - available / capacity));

/** @param {Disk} disk */
export const diskText = ({ available, capacity }) => `${byteSize(available)} free of ${byteSize(capacity)}`;

/** @param {string} time */
export function ago(time) {
  const minutes = Math.round((Date.parse(time) - Date.now()) / 60_000);
  if (minutes === 0) return "just now";
  if (minutes > -90) return AGO.format(minutes, "minute");
  const hours = Math.round(minutes / 60);
  return hours > -48 ? AGO.format(hours, "hour") : AGO.format(Math.round(hours / 24), "day");
}

/** @param {string[]} heads @param {Child[][][]} rows The content of each cell, which a narrow screen labels. */
export function table(heads, rows) {
  const head = h("tr", {}, ...heads.map((text) => h("th", { scope: "col" }, text)));
  const body = rows.map((cells) => h("tr", {}, ...cells.map((cell, n) => h("td", { "data-head": heads[n] }, ...cell))));
  return h("table", {}, h("thead", {}, head), h("tbody", {}, ...body));
}

/** @param {Volume} volume */
function useCell({ phase, used, size }) {
  if (phase !== "Bound") {
    return [h("span", { class: "caution" }, phase), size !== null && h("small", {}, `${byteSize(size)} requested`)];
  }
  if (size === null) return [used === null ? "use not known" : byteSize(used), h("small", {}, "no fixed size")];
  if (used === null) return [byteSize(size), h("small", {}, "use not known")];
  return [`${byteSize(used)} of ${byteSize(size)}`, meter("", Math.round((100 * used) / size))];
}

/** @param {Pick<Volume, "phase" | "backup">} volume */
function backupCell({ phase, backup }) {
  if (!backup) return [phase === "Bound" && h("small", {}, "not known")];
  const { time, remark } = backup;
  return [
    time ? h("time", { datetime: time, title: time }, ago(time)) : h("span", { class: "caution" }, "No current backup"),
    remark && h("small", {}, remark),
  ];
}

/** The keys of the workloads that mount each claim. @param {View} view */
function usersOfClaims({ cluster, links }) {
  /** @type {Map<string, Set<string>>} */
  const users = new Map();
  for (const { key, claims = [] } of cluster.items.values()) {
    const workload = links.cards.has(key) ? key : links.workloadOf.get(key);
    if (!workload) continue;
    for (const name of claims) {
      const claim = `PersistentVolumeClaim/${nameOf(key).namespace}/${name}`;
      users.set(claim, (users.get(claim) ?? new Set()).add(workload));
    }
  }
  return users;
}

/** @param {HTMLElement} root @param {View} view */
export function showStorage(root, view) {
  const { cluster, filter, onlyBroken, select } = view;

  /** @param {string} key */
  const name = (key) =>
    h("button", { type: "button", class: "link", "data-key": key, click: () => select(key) }, nameOf(key).name);
  /** @param {string} key @returns {Child[][][]} */
  const diskRows = (key) => {
    const disks = cluster.disks?.[key];
    if (!disks?.length) return [[[name(key)], [], [h("small", {}, cluster.disks ? "not known" : "Measuring…")], []]];
    return disks.map((disk) => [[name(key)], [disk.holds], [meter("", diskShare(disk))], [diskText(disk)]]);
  };
  /** @param {Volume & {users: string[]}} volume */
  const volumeRow = (volume) => [
    [
      name(volume.key),
      h("small", {}, [nameOf(volume.key).namespace, volume.class, volume.node].filter(Boolean).join(" · ")),
    ],
    [h("div", { class: "chips" }, ...volume.users.map((key) => link(nameOf(key), select)))],
    useCell(volume),
    backupCell(volume),
  ];
  /** @param {Data & {namespace: string}} bind */
  const bindRow = ({ name, namespace, path, users, isReadOnly, backup }) => [
    [name, h("small", {}, [namespace, path !== name && path, isReadOnly && "read-only"].filter(Boolean).join(" · "))],
    [h("div", { class: "chips" }, ...[...new Set(users)].map((key) => link(nameOf(key), select)))],
    [h("small", {}, "not measured")],
    backupCell({ phase: "Bound", backup }),
  ];
  /** @param {Volume} path */
  const pathRow = (path) => [[nameOf(path.key).name], backupCell(path)];

  /** @param {string} key @param {() => Child[][]} cells */
  const isWanted = (key, cells) => (!onlyBroken || cluster.broken.has(key)) && filter.matches(() => cells().flat());
  const users = usersOfClaims(view);
  const wanted = cluster.volumes
    ?.map((volume) => ({ ...volume, users: [...(users.get(volume.key) ?? [])] }))
    .filter((volume) => !isA(volume.key, "HostPath") && isWanted(volume.key, () => volumeRow(volume)));
  wanted?.sort((a, b) => Number(cluster.broken.has(b.key)) - Number(cluster.broken.has(a.key)));
  const volumes = wanted?.slice(0, ROWS_MAX);

  const allBinds = (cluster.applications?.items ?? []).flatMap(({ namespace, data }) =>
    data.filter(({ path }) => path).map((bind) => ({ ...bind, namespace })),
  );
  const binds = allBinds.filter((bind) => isWanted(`HostPath//${bind.path}`, () => bindRow(bind))).slice(0, ROWS_MAX);
  const bound = new Set(allBinds.map(({ path }) => path));
  /** The key is that of a node and a path. @param {string} key */
  const isOtherPath = (key) => isA(key, "HostPath") && !bound.has(key.slice(key.indexOf(":") + 1));
  const paths =
    cluster.volumes?.filter((path) => isOtherPath(path.key) && isWanted(path.key, () => pathRow(path))) ?? [];
  const nodes = [...cluster.items.keys()]
    .filter((key) => isA(key, "Node") && isWanted(key, () => diskRows(key).flat()))
    .sort()
    .slice(0, ROWS_MAX);

  const minute = Math.floor(Date.now() / 60_000);
  const hasClaims = cluster.volumes?.some(({ key }) => !isA(key, "HostPath"));
  const nothing = !volumes ? "Measuring…" : hasClaims ? "Nothing matches." : "There are no volumes here.";
  refill(root, [volumes, binds, paths, nodes, cluster.disks, cluster.trouble.volumes, nothing, minute], () => [
    nodes.length > 0 && h("h2", {}, "Disks"),
    nodes.length > 0 && table(["Node", "Holds", "Use", "Space"], nodes.flatMap(diskRows)),
    h("h2", {}, "Volumes"),
    volumes?.length
      ? table(["Claim", "Used by", "Use", "Last backup"], volumes.map(volumeRow))
      : note(cluster.trouble.volumes || nothing),
    wanted && wanted.length > ROWS_MAX && note(`And ${wanted.length - ROWS_MAX} more. The filter finds them.`),
    binds.length > 0 && h("h2", {}, "Bind mounts"),
    binds.length > 0 && table(["Path", "Used by", "Use", "Last backup"], binds.map(bindRow)),
    paths.length > 0 && h("h2", {}, "Other files on nodes"),
    paths.length > 0 && table(["Node and path", "Last backup"], paths.map(pathRow)),
  ]);
}
