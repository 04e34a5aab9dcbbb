// Keeps the window's WebSocket to the master open, and so knows whether the page's data is current.
//
// The master sends a heartbeat every two seconds. If the socket closes or falls silent, the page connects again.
// Each attempt begins with a plain request, the probe. A failed WebSocket does not tell the page why it failed,
// and browsers delay further WebSockets after a failure.

import { hideBanner, showBanner } from "./banner.js";
import { RECONNECTED, route, sleep } from "./dom.js";
import { StreamSocket } from "./streams.js";

/** @typedef {import("./banner.js").Problem} Problem */

const PATH = "/skiff/streams";
const PROTOCOL = "v1.streams.skiff";
/** A master that has lost power closes no connection. It counts as lost after this much silence. */
const SILENT_SECONDS = 5;
/** A hidden tab closes its socket when nothing has used the socket for this long. */
const UNUSED_SECONDS = 3;
/** The banner does not appear for an interruption that is shorter than this. */
const INTERRUPTION_MILLIS = 1200;
/** The same for a page that has just been opened or shown, and is busy with its first requests. */
const START_MILLIS = 3000;
const PROBE_TIMEOUT_MILLIS = 6000;
/** The pauses between failed attempts. The last one repeats. */
const RETRY_MILLIS = [100, 300, 500, 1000, 1000, 2000];

/** The problem that the banner shows. @type {Problem?} */
let shown = null;
/** The problem that the banner shows when `bannerTimer` fires. @type {Problem} */
let suspected = "master";
let bannerTimer = 0;
/** @type {Date?} */
let freshAt = null;
/** The socket, from its first heartbeat until it is lost. @type {StreamSocket?} */
let connected = null;
/** The number of requests that wait for an answer. */
let waiting = 0;
let requests = new AbortController();
const changes = new EventTarget();

/** Why the master cannot be used at the moment, or null. */
export const currentProblem = () => shown;

/** Whether any request of this window still waits for its answer. */
export const isWaiting = () => waiting > 0;

/** Aborts when the master is lost, so that hanging requests free the browser's few connections. */
export const lostSignal = () => requests.signal;

/**
 * Runs a request. Meanwhile even a hidden tab stays connected, so that it notices a lost master.
 * @template T @param {() => Promise<T>} work
 */
export async function whileConnected(work) {
  waiting += 1;
  announceChange();
  try {
    return await work();
  } finally {
    waiting -= 1;
  }
}

/**
 * Waits until a request has a chance. A master without a quorum can still answer some requests.
 * @param {AbortSignal} [signal]
 */
export const untilReachable = (signal) => until(() => !shown || shown === "quorum", signal);

/** Waits until the banner is gone. @param {AbortSignal} [signal] */
export const untilFresh = (signal) => until(() => !shown, signal);

/** Sends a GET request over the socket, when that is open. @type {StreamSocket["open"]} */
export async function openStream(path, accept, signal) {
  while (!connected) await until(() => connected !== null, signal);
  return connected.open(path, accept, signal);
}

/** The header with which `skiffctl dashboard` accepts a request. @returns {Record<string, string>} */
export const authorization = () => (token() ? { Authorization: `Bearer ${token()}` } : {});

/** A browser cannot set headers on a WebSocket, so the token travels as a second protocol. */
export function openSocket(/** @type {string} */ path, /** @type {string} */ protocol) {
  const socket = new WebSocket(location.origin.replace("http", "ws") + path, [protocol, `token.${token()}`]);
  socket.binaryType = "arraybuffer";
  return socket;
}

/** Whether the master has sent `response`. Otherwise the proxy has answered by itself. @param {Response} response */
export const isFromMaster = (response) => response.headers.has("Audit-Id");

/**
 * The token is in the address at first. main.js then moves it to the session storage. A plain proxy may need a token
 * too: the `skiffctl dashboard` of another release is such a proxy.
 */
function token() {
  return encodeURIComponent(route().token ?? sessionStorage.token ?? "");
}

function announceChange() {
  changes.dispatchEvent(new Event("change"));
}

/** @param {() => boolean} condition @param {AbortSignal} [signal] @returns {Promise<void>} */
function until(condition, signal) {
  return new Promise((resolve, reject) => {
    const done = new AbortController();
    const check = () => {
      if (signal?.aborted) reject(signal.reason);
      else if (condition()) resolve();
      else return;
      done.abort();
    };
    changes.addEventListener("change", check, { signal: done.signal });
    signal?.addEventListener("abort", check, { signal: done.signal });
    check();
  });
}

/** Shows `problem`, unless it ends within `patienceMillis`. @param {Problem} problem */
function suspect(problem, patienceMillis = INTERRUPTION_MILLIS) {
  suspected = problem;
  if (shown || !patienceMillis) showSuspected();
  else bannerTimer ||= setTimeout(showSuspected, patienceMillis);
}

function showSuspected() {
  cancelBannerTimer();
  if (shown === suspected) return;
  shown = suspected;
  showBanner(shown, freshAt);
  if (shown !== "quorum") {
    requests.abort();
    requests = new AbortController();
  }
  announceChange();
}

function cancelBannerTimer() {
  clearTimeout(bannerTimer);
  bannerTimer = 0;
}

function clearProblem() {
  cancelBannerTimer();
  if (shown) {
    shown = null;
    hideBanner();
    dispatchEvent(new Event(RECONNECTED));
  }
  announceChange();
}

/** Asks whether a socket would be accepted, and returns the reason if not. @returns {Promise<Problem?>} */
async function probe() {
  const signal = AbortSignal.timeout(PROBE_TIMEOUT_MILLIS);
  const response = await fetch(PATH, { headers: authorization(), cache: "no-store", signal }).catch(() => null);
  if (!response) return signal.aborted ? "master" : "proxy";
  if (response.ok) return null;
  if (!isFromMaster(response)) return response.status === 401 ? "token" : "master";
  /** @type {Record<number, Problem>} */
  const problems = { 401: "account", 403: "unsupported", 404: "unsupported", 429: "busy", 503: "quorum" };
  return problems[response.status] ?? "master";
}

const isWanted = () => !document.hidden || waiting > 0 || Boolean(connected?.isUsed);

/** Opens a socket, and returns why it has ended. @returns {Promise<"closed" | "silent" | "unused">} */
function runSocket() {
  return new Promise((resolve) => {
    const socket = openSocket(PATH, PROTOCOL);
    const streams = new StreamSocket(socket, (hasQuorum) => {
      connected = streams;
      if (hasQuorum) {
        freshAt = new Date();
        clearProblem();
      } else {
        suspect("quorum");
        announceChange();
      }
    });

    // Count ticks instead of reading the clock. While a question is open, the page handles no messages, and that
    // time is not the master's silence.
    let silentSeconds = 0;
    let unusedSeconds = 0;
    const ticker = setInterval(() => {
      silentSeconds += 1;
      unusedSeconds = isWanted() ? 0 : unusedSeconds + 1;
      if (unusedSeconds >= UNUSED_SECONDS) end("unused");
      else if (silentSeconds >= SILENT_SECONDS) end("silent");
    }, 1000);

    /** @param {"closed" | "silent" | "unused"} reason */
    function end(reason) {
      clearInterval(ticker);
      connected = null;
      socket.onclose = null;
      streams.close();
      resolve(reason);
    }
    socket.addEventListener("message", () => (silentSeconds = 0));
    socket.onclose = () => end("closed");
  });
}

async function stayConnected() {
  let failures = 0;
  for (;;) {
    if (!isWanted()) {
      cancelBannerTimer();
      await until(isWanted);
    }
    if (!shown) suspect(failures ? suspected : "master", START_MILLIS);

    const problem = await probe();
    if (problem) {
      const needsUser = problem === "token" || problem === "account";
      suspect(problem, needsUser ? 0 : INTERRUPTION_MILLIS);
    } else {
      const wasFreshAt = freshAt;
      const reason = await runSocket();
      if (freshAt !== wasFreshAt) failures = 0;
      if (reason === "unused") continue;
      // A closed socket does not say why it was closed, so a banner keeps its text until the next probe.
      if (reason === "silent") suspect("master", 0);
      else suspect(shown ?? "master");
    }
    await sleep(RETRY_MILLIS[Math.min(failures, RETRY_MILLIS.length - 1)]);
    failures += 1;
  }
}

document.addEventListener("visibilitychange", announceChange);
addEventListener("hashchange", () => {
  // The user has opened an address with a new token, so the reason for the banner may be gone.
  if (route().token && (shown === "token" || shown === "proxy")) clearProblem();
});
stayConnected();
