// What the page knows of the cluster: its objects, kept up to date, and what `why` finds broken.

import { ask, explain, explainClosure, lines, Refused, repeat } from "./api.js";

/**
 * @typedef {object} Item
 * @property {string} key `Kind/namespace/name`
 * @property {string} detail
 * @property {"ok" | "waiting" | "idle"} [state]
 * @property {string} [owner]
 * @property {string[]} [backends] Of routes: the keys of Services.
 * @property {Labels | null} [selector]
 * @property {Labels | null} [labels] Of pods, and of a workload's template.
 * @property {string | null} [node]
 * @property {{name: string, run: Run | null}[]} [containers] `run` is null before the first start.
 * @property {boolean} [isDeleting]
 * @property {{name: string, digest: string | null, hasVersion: boolean}[]} [images] Of pods, and of a workload's template.
 * @property {string[]} [claims] The names of the claims that those mount.
 * @property {number} [restarts]
 * @property {{time: string, how: string} | null} [crash] What last restarted one of its containers.
 * @property {[number, number]} [limits] Cores and bytes; 0 if there is none.
 * @property {boolean} [missing] A route names it, and it does not exist.
 */
/**
 * @typedef {object} Volume
 * @property {string} key Of its claim, or of the kind HostPath.
 * @property {string} phase
 * @property {string} class
 * @property {string | null} node
 * @property {number | null} size In bytes; null if it has no fixed size.
 * @property {number | null} used In bytes, if it is known.
 * @property {Backup | null} backup Null if it is not known.
 */
/**
 * @typedef {object} Application
 * @property {string} key `Application/namespace/name`
 * @property {string} argument What commands call it: its name, or one of its workloads if another has the same name.
 * @property {string} name
 * @property {string} namespace
 * @property {{title: string, error: string | null} | null} deployer
 * @property {"failed" | "notReady" | "ready" | "stopped" | "completed"} readiness
 * @property {string[]} workloads Their keys.
 * @property {string[]} pods
 * @property {string[]} parts The keys of its Services, routes, claims, ConfigMaps and Secrets.
 * @property {{text: string, url: string | null, workload: string | null}[]} addresses
 * @property {Data[]} data
 * @property {{time: string, author: string, object: string} | null} change The last one.
 * @property {import("./versions.js").Versions} versions
 * @property {string[]} pulledImages The images whose tags a restart pulls again.
 * @property {string} restoreCommand
 */
/**
 * @typedef {object} Data
 * @property {string} name As its owner calls it.
 * @property {string | null} path On the node; null for a claim.
 * @property {string[]} users The keys of the workloads that mount it.
 * @property {boolean} isReadOnly
 * @property {Backup | null} backup Null if it is not known.
 */
/** @typedef {{started: string, restarts: number, isRunning: boolean}} Run The latest one of a container. */
/** @typedef {{time: string | null, remark: string | null}} Backup */
/** @typedef {{object: string, text: string, pod: string | null}} Fault `pod` is the ready one that does not answer. */
/**
 * @typedef {object} Judgement
 * @property {string} application
 * @property {string} readiness
 * @property {string} word
 * @property {string} state
 * @property {Fault[]} faults
 * @property {string[]} uncheckedPages The URLs that could not be requested.
 */
/** @typedef {{holds: string, capacity: number, available: number}} Disk */
/** @typedef {Record<string, string>} Labels */
/** @typedef {{kind: string, namespace?: string, name: string}} Name */
/** @typedef {"ok" | "skipped" | "stopped" | "waiting" | "unknown" | "broken"} Verdict */
/**
 * @typedef {object} Step
 * @property {Verdict} verdict
 * @property {string} text
 * @property {string} [cause] A stable name, such as `missing-service`.
 * @property {Name} object It need not exist.
 * @property {Name} [dependent] The workload that is set to connect to `object`.
 * @property {string[]} [evidence]
 * @property {string} [changed]
 * @property {string} [fix]
 * @property {{pod: string, container?: string, previous: boolean}} [log] The log to read. `fix` is then the command that prints it.
 * @property {string} [abandon] The command that gives up an unfinished restore.
 * @property {string} [wayBack] The command that undoes a change, or unfinished work.
 * @property {string} [takesBack] That change in a few words.
 * @property {{name: string, advice?: string}} [deployer] Where to make the change.
 */
/** @typedef {{problems: (Step & {affected: Name[]})[], unread: string[], unobserved?: string[]}} Overview */

const RECONNECT_AFTER = 2000;
/** The map's stream has this line every three seconds, while the API server answers. */
const HEARTBEAT = "{}";
const SILENCE_MAX = 10_000;
const CHECK_EVERY = 4000;
const APPLICATIONS_EVERY = 5000;
const VERDICTS_EVERY = 15_000;
const SITES_EVERY = 15_000;
const VOLUMES_EVERY = 15_000;
const DISKS_EVERY = 60_000;
const HOUR = 60 * 60_000;

/** @param {Name} name */
export const keyOf = ({ kind, namespace, name }) => `${kind}/${namespace ?? ""}/${name}`;

/** @param {string} key */
export function nameOf(key) {
  const [kind, namespace, ...name] = key.split("/");
  return { kind, namespace, name: name.join("/") };
}

/** @param {string} key @param {string} kind */
export const isA = (key, kind) => key.startsWith(`${kind}/`);

/** @param {Item | undefined} item @param {number} hours */
export const crashedWithin = (item, hours) => Date.now() - Date.parse(item?.crash?.time ?? "") < hours * HOUR;

/** @param {Fault} fault @returns {Overview["problems"][number]} */
function problemOf({ object: key, text, pod }) {
  const object = nameOf(key);
  const affected = [object, { ...object, kind: "Pod", name: pod ?? "" }];
  const log = { pod: pod ?? "", previous: false };
  return { verdict: "broken", text: `The pods are ready, but ${text}.`, object, affected, log };
}

export class Cluster {
  /** @type {Map<string, Item>} */
  items = new Map();
  /** The kinds that have yet to arrive. @type {Set<string> | undefined} */
  awaited;
  /** @type {string[]} */
  forbidden = [];
  /** As `why` gives it. @type {Overview | undefined} */
  diagnosis;
  /** @type {Judgement[] | undefined} */
  verdicts;
  /** The front pages that fail although their pods are ready. @type {Overview["problems"]} */
  failedPages = [];
  /** The diagnosis with the failed pages. @type {Overview | undefined} */
  overview;
  /** @type {{items: Application[], unread: string[], hasHistory: boolean} | undefined} */
  applications;
  /** @type {Set<string>} */
  broken = new Set();
  /** The URLs of each route, and of the ports that Services and workloads publish. @type {Record<string, string[] | undefined>} */
  sites = {};
  /** Of each node. @type {Record<string, Disk[] | undefined> | undefined} */
  disks;
  /** @type {Volume[] | undefined} */
  volumes;
  /** Why what is shown may be outdated. */
  trouble = { map: "", problems: "", applications: "", verdicts: "", sites: "", disks: "", volumes: "" };
  /** Why the page's console exists no more, or empty. */
  closure = "";

  /** @param {string} namespace Empty for all. @param {() => void} changed */
  constructor(namespace, changed) {
    this.namespace = namespace;
    this.changed = changed;
  }

  get isLoaded() {
    return this.awaited?.size === 0;
  }

  /** @param {string} key */
  stateOf(key) {
    const item = this.items.get(key);
    if (this.broken.has(key)) return "broken";
    if (item?.state === "ok" && crashedWithin(item, 1)) return "warning";
    return item ? (item.state ?? "ok") : "idle";
  }

  /** @param {AbortSignal} signal */
  follow(signal) {
    const parameters = { namespace: this.namespace };
    /** @param {"map" | "problems"} part @param {string} trouble */
    const report = (part, trouble) => {
      this.trouble[part] = trouble;
      this.changed();
    };
    /** @param {unknown} error */
    const lost = (error) => {
      this.closure = explainClosure(error);
      report("map", explain(error));
    };
    const check = async () => {
      this.diagnosis = await ask("problems", parameters, signal);
      this.judge();
      report("problems", "");
    };
    repeat(RECONNECT_AFTER, signal, () => this.watchMap(signal), lost);
    repeat(CHECK_EVERY, signal, check, (error) => report("problems", explain(error)));
    this.poll("verdicts", VERDICTS_EVERY, signal);
    this.poll("sites", SITES_EVERY, signal);
    this.poll("disks", DISKS_EVERY, signal);
  }

  /** Reads the map's stream, and fails when it ends or falls silent. @param {AbortSignal} signal */
  async watchMap(signal) {
    const noAnswer = new Refused(502, "the cluster does not answer");
    const silenced = new AbortController();
    let hasBegun = false;
    const onSilence = () => {
      this.trouble.map = explain(noAnswer);
      this.changed();
      // A stream that has yet to begin may only be slow.
      if (hasBegun) silenced.abort();
    };

    let timer = setTimeout(onSilence, SILENCE_MAX);
    try {
      const ended = AbortSignal.any([signal, silenced.signal]);
      for await (const batch of lines("map", { namespace: this.namespace }, ended)) {
        clearTimeout(timer);
        [timer, hasBegun] = [setTimeout(onSilence, SILENCE_MAX), true];

        const news = batch.filter((line) => line !== HEARTBEAT);
        for (const line of news) this.apply(JSON.parse(line));
        if (news.length > 0 || this.trouble.map) this.changed();
        this.trouble.map = "";
      }
    } catch (error) {
      if (!silenced.signal.aborted) throw error;
    } finally {
      clearTimeout(timer);
    }
    throw noAnswer;
  }

  /** Decides what is broken. */
  judge() {
    const { diagnosis, verdicts = [] } = this;
    if (!diagnosis) return;
    /** @param {Overview["problems"]} problems */
    const brokenBy = (problems) => {
      const broken = problems.filter((problem) => problem.verdict === "broken");
      return new Set(broken.flatMap((problem) => [problem.object, ...problem.affected].map(keyOf)));
    };

    const known = brokenBy(diagnosis.problems);
    const failed = verdicts.flatMap(({ faults }) => faults).filter(({ object, pod }) => pod && !known.has(object));
    this.failedPages = failed.map(problemOf).sort((a, b) => a.text.localeCompare(b.text));
    this.overview = { ...diagnosis, problems: [...this.failedPages, ...diagnosis.problems] };
    this.broken = brokenBy(this.overview.problems);
  }

  /** @param {AbortSignal} signal */
  followApplications(signal) {
    this.poll("applications", APPLICATIONS_EVERY, signal);
  }

  /** Apart from the rest, because the nodes count files for it. @param {AbortSignal} signal */
  followVolumes(signal) {
    this.poll("volumes", VOLUMES_EVERY, signal);
  }

  /**
   * @param {"applications" | "verdicts" | "sites" | "disks" | "volumes"} part
   * @param {number} milliseconds @param {AbortSignal} signal
   */
  poll(part, milliseconds, signal) {
    /** @param {string} trouble */
    const finish = (trouble) => {
      this.trouble[part] = trouble;
      if (part === "verdicts") this.judge();
      this.changed();
    };
    const work = async () => {
      this[part] = await ask(part, { namespace: this.namespace }, signal);
      finish("");
    };
    repeat(milliseconds, signal, work, (error) => {
      if (part === "volumes" || part === "applications") this[part] = undefined;
      else if (part === "verdicts") this[part] = [];
      else this[part] = {};
      finish(explain(error));
    });
  }

  /** @param {{kinds?: string[], forbidden?: string[], kind?: string, all?: Item[], put?: Item, gone?: string}} line */
  apply({ kinds, forbidden, kind, all, put, gone }) {
    /** @param {(key: string) => boolean} isGone */
    const remove = (isGone) => {
      for (const key of this.items.keys()) if (isGone(key)) this.items.delete(key);
    };
    if (kinds) {
      this.awaited ??= new Set(kinds);
      this.forbidden = forbidden ?? [];
      remove((key) => !kinds.includes(nameOf(key).kind));
    }
    if (kind && all) {
      remove((key) => isA(key, kind));
      for (const item of all) this.items.set(item.key, item);
      this.awaited?.delete(kind);
    }
    if (put) this.items.set(put.key, put);
    if (gone) this.items.delete(gone);
  }
}
