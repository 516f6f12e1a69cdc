// Requests to `isopod console`; `src/api.rs` answers them.

/** @typedef {Record<string, string>} Parameters */

/** The console on loopback never has HTTPS, and the published console has nothing else. */
const IS_PUBLISHED = globalThis.location?.protocol === "https:";

export class Refused extends Error {
  /** @param {number} status @param {string} message */
  constructor(status, message) {
    super(message);
    this.status = status;
  }
}

/** Exchanges the link's token for a session, which other tabs then share. Returns whether it has ignored a link. */
export async function signIn() {
  const token = new URLSearchParams(location.hash.slice(1)).get(IS_PUBLISHED ? "login" : "token");
  if (!token) return false;
  history.replaceState(null, "", location.pathname);

  // The published console sends this page only to a browser that has a login already.
  if (IS_PUBLISHED) return true;
  const response = await fetch("session", { method: "POST", headers: { authorization: `Bearer ${token}` } });
  if (response.ok) localStorage.setItem("session", (await response.json()).session);
  return false;
}

/** @param {string} question @param {Parameters} parameters @param {AbortSignal} [signal] */
async function request(question, parameters, signal, method = "GET") {
  // Other sites cannot send this header. The published console has its session in a cookie.
  const headers = new Headers({ "x-isopod-console": "1" });
  if (!IS_PUBLISHED) headers.set("authorization", `Bearer ${localStorage.getItem("session")}`);

  const response = await fetch(`api/${question}?${new URLSearchParams(parameters)}`, { method, headers, signal });
  // Without a login, the server sends the page that says how to get one.
  if (response.status === 401 && IS_PUBLISHED) location.reload();
  if (response.ok) return response;

  // A proxy in between answers with text of its own.
  const { message } = await response.json().catch(() => ({}));
  throw new Refused(response.status, message ?? `the console answers with the status ${response.status}`);
}

/** @param {string} question @param {Parameters} parameters @param {AbortSignal} [signal] @returns {Promise<any>} */
export async function ask(question, parameters, signal) {
  return (await request(question, parameters, signal)).json();
}

/**
 * Yields the lines of a stream as they arrive; first none, to tell that it has begun.
 * @param {string} question @param {Parameters} parameters @param {AbortSignal} [signal]
 */
export async function* lines(question, parameters, signal, method = "GET") {
  const body = (await request(question, parameters, signal, method)).body;
  const reader = body?.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  yield [];
  for (let piece = await reader?.read(); piece && !piece.done; piece = await reader?.read()) {
    const found = piece.value.split("\n");
    found[0] = rest + found[0];
    rest = found.pop() ?? "";
    yield found;
  }
  if (rest) yield [rest];
}

/** @param {unknown} error */
export function explain(error) {
  if (error instanceof Refused) return error.message.charAt(0).toUpperCase() + error.message.slice(1);
  return IS_PUBLISHED ? "The cluster does not answer." : "isopod console does not answer. Is it still running?";
}

/**
 * Why the page's console exists no more, or empty.
 * @param {unknown} error Of a question that every console answers, whatever the cluster holds.
 */
export function explainClosure(error) {
  if (!(error instanceof Refused)) return "";
  if (!IS_PUBLISHED) return error.status === 401 ? explain(error) : "";
  return error.status === 404 ? "No console is published at this address any more. It was withdrawn or moved." : "";
}

/**
 * Runs `work` until the signal, with pauses. Work that takes long gets longer pauses, to spare a large cluster.
 * @param {number} milliseconds @param {AbortSignal} signal @param {() => Promise<void>} work
 * @param {(error: unknown) => void} failed
 */
export async function repeat(milliseconds, signal, work, failed) {
  while (!signal.aborted) {
    const begun = performance.now();
    let pause = milliseconds;
    try {
      await work();
      pause = Math.max(pause, Math.min(5 * (performance.now() - begun), 60_000));
    } catch (error) {
      if (!signal.aborted) failed(error);
    }
    await new Promise((resolve) => setTimeout(resolve, pause));
  }
}
