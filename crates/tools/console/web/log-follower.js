// Follows a container's log through lost connections, restarts and rollouts, and marks each change and gap.

import { explain, lines, Refused } from "./api.js";
import { nameOf } from "./cluster.js";
import { plural } from "./dom.js";
import { LINES_MAX, plain } from "./log-lines.js";

/** @import {Item, Run} from "./cluster.js" */
/** @import {Line} from "./log-lines.js" */
/** @typedef {{pod: string, container: string, isPrevious: boolean}} Source `pod` is a key. */
/**
 * The page around a follower.
 * @typedef {object} Surroundings
 * @property {(key: string) => Item | undefined} pod
 * @property {() => Item[]} siblings The pods that can take the first one's place, the most telling first.
 * @property {(lines: Line[]) => void} append
 * @property {(status: string) => void} report
 */

const RETRY_AFTER = 1500;
/** A log file that begins later than this after its container may not be the container's first. */
const FIRST_LINE_WITHIN = 5000;

/** @param {string} time Such as `2027-01-09T15:47:13.123456789Z`. */
function nanoseconds(time) {
  const fraction = time.match(/\.(\d+)/)?.[1] ?? "";
  return BigInt(Date.parse(time) || 0) * 1_000_000n + BigInt(fraction.slice(3, 9).padEnd(6, "0"));
}

/** @param {string} line */
const timeOf = (line) => line.slice(0, Math.max(0, line.indexOf(" ")));

/** Tells a run from the other runs of its container. @param {Run | undefined} run */
const idOf = (run) => run && `${run.restarts} ${run.started}`;

/** @param {string} text @returns {Line} */
const mark = (text) => ({ text, isMark: true });

export class LogFollower {
  /** The time of the last line that was shown of this pod, or empty. */
  #lastTime = "";
  /** The run that those lines are of. @type {Run | undefined} */
  #shownRun;
  /** The run whose log was read to its end. @type {Run | undefined} */
  #finishedRun;
  /** Whether the last request has failed on its way, so that the end of a run may have been missed. */
  #wasInterrupted = false;
  /** The pods that were there before, and so do not replace this one. @type {Set<string>} */
  #elders;

  /** @param {Source} source @param {Surroundings} page @param {typeof lines} request */
  constructor(source, page, request = lines) {
    this.source = source;
    this.page = page;
    this.request = request;
    this.#elders = new Set(page.siblings().map(({ key }) => key));
  }

  /** @param {AbortSignal} signal */
  async follow(signal) {
    while (!signal.aborted) {
      await this.step(signal);
      await new Promise((resolve) => setTimeout(resolve, RETRY_AFTER));
    }
  }

  /** Reads the log for as long as it lasts, unless it has been read. @param {AbortSignal} signal */
  async step(signal) {
    if (!this.source.isPrevious) this.#leaveDeletedPod();
    const pod = this.page.pod(this.source.pod);
    const run = this.#runOf(pod);

    const isRead = this.source.isPrevious ? this.#finishedRun : run && idOf(run) === idOf(this.#finishedRun);
    if (!pod) return this.page.report("The pod has been deleted.");
    if (isRead) return;
    if (!run) return this.page.report(`The container has not started yet: ${pod.detail}.`);

    try {
      await this.#read(run, signal);
      this.#wasInterrupted = false;
      // A stream also ends when its node stops, so only the pod's status shows that a run is over.
      if (run.isRunning && !this.source.isPrevious) return this.page.report("The log has ended. Waiting for more…");
      this.#finishedRun = run;
      const ending = this.#lastTime ? "The container has ended." : "The container has ended without a word.";
      this.page.report(this.source.isPrevious ? "This is the previous run." : ending);
    } catch (error) {
      if (signal.aborted) return;
      const isRefusal = error instanceof Refused && error.status < 500;
      this.#wasInterrupted ||= !isRefusal;
      this.page.report(isRefusal ? explain(error) : `The log is interrupted, and will go on. ${explain(error)}`);
    }
  }

  /** @param {Item | undefined} pod */
  #runOf(pod) {
    return pod?.containers?.find(({ name }) => name === this.source.container)?.run ?? undefined;
  }

  /** Goes on with another pod of the workload, once this one is deleted and has nothing more to say. */
  #leaveDeletedPod() {
    const pod = this.page.pod(this.source.pod);
    const maySayMore = this.#runOf(pod)?.isRunning && !this.#wasInterrupted;
    if (pod && (!pod.isDeleting || maySayMore)) return;

    const others = this.page.siblings().filter(({ isDeleting }) => !isDeleting);
    const next = others.find(({ key }) => !this.#elders.has(key)) ?? others[0];
    if (!next) return;

    const names = next.containers?.map(({ name }) => name) ?? [];
    const container = names.includes(this.source.container) ? this.source.container : names[0];
    const ended = `The pod ${nameOf(this.source.pod).name} has been deleted.`;
    const marks = [...this.#lostEnd(), mark(`${ended} The log goes on with ${nameOf(next.key).name}.`)];

    this.source = { ...this.source, pod: next.key, container };
    this.#elders = new Set(others.map(({ key }) => key));
    this.#lastTime = "";
    this.#shownRun = this.#finishedRun = undefined;
    this.#wasInterrupted = false;
    this.page.append(marks);
  }

  /** Shows the lines of one stream of `src/logs.rs` that are new. @param {Run} run @param {AbortSignal} signal */
  async #read(run, signal) {
    const { namespace, name } = nameOf(this.source.pod);
    const { container, isPrevious } = this.source;
    const parameters = { namespace, pod: name, container, previous: isPrevious ? "true" : "" };
    /** @type {string | undefined} */
    let fileBegins;
    let [isFirst, isRepeating] = [true, Boolean(this.#lastTime)];

    for await (let batch of this.request("logs", parameters, signal)) {
      if (signal.aborted) return;
      fileBegins ??= batch.shift();

      if (isFirst && batch.length > 0) {
        this.page.append(this.#marksBefore(timeOf(batch[0]), fileBegins ?? "", run));
        [isFirst, this.#shownRun] = [false, run];
      }
      if (isRepeating) {
        const firstNew = batch.findIndex((line) => this.#isNew(timeOf(line)));
        [batch, isRepeating] = firstNew < 0 ? [[], true] : [batch.slice(firstNew), false];
      }
      if (batch.length > 0) {
        this.#lastTime = timeOf(batch[batch.length - 1]);
        this.page.append(batch.map((line) => ({ text: plain(line.slice(timeOf(line).length + 1)) })));
      }

      const isEmpty = fileBegins === "" && isFirst;
      if (run.isRunning && !isPrevious)
        this.page.report(`Following.${isEmpty ? " The node's log file is empty." : ""}`);
    }
  }

  /** @param {string} time */
  #isNew(time) {
    return !this.#lastTime || nanoseconds(time) > nanoseconds(this.#lastTime);
  }

  /**
   * What has happened between the last line that was shown and the first line of a stream.
   * @param {string} first That line's time. @param {string} fileBegins @param {Run} run
   */
  #marksBefore(first, fileBegins, run) {
    if (!this.#isNew(first)) return [];
    const shown = this.#shownRun;
    if (idOf(shown) === idOf(run)) {
      const cause = first === fileBegins ? " The container has started again, or its log was rotated." : "";
      return [mark(`Lines may be missing here.${cause}`)];
    }

    const marks = [];
    if (shown) {
      const skipped = run.restarts - shown.restarts - 1;
      const between = skipped > 0 ? ` Not shown: ${plural(skipped, "run")} in between.` : "";
      marks.push(...this.#lostEnd(), mark(`The container has started again.${between}`));
    }

    if (fileBegins && first !== fileBegins) {
      const limit = plural(LINES_MAX, "line");
      marks.push(mark(`Earlier lines are not shown: the console reads the last ${limit}. kubectl logs has more.`));
    } else if (this.source.isPrevious) {
      marks.push(mark("The node's last log file of this run begins here."));
    } else if (Date.parse(first) - Date.parse(run.started) > FIRST_LINE_WITHIN) {
      marks.push(mark("No earlier lines: the container wrote none, or its node has rotated them away."));
    }
    return marks;
  }

  #lostEnd() {
    const isLost = this.#wasInterrupted && idOf(this.#shownRun) !== idOf(this.#finishedRun);
    return isLost ? [mark("The connection was lost, so this run's last lines may be missing.")] : [];
  }
}
