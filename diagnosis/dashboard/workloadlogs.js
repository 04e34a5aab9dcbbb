// The Logs tab of a workload or Service, which merges the logs of its newest containers by time.

import { request } from "./api.js";
import { containersOf, latestRun } from "./containers.js";
import { alertLine, count, h, link } from "./dom.js";
import { followLog, logView, withoutColours } from "./logs.js";
import { restartable } from "./tasks.js";
import { followList } from "./watch.js";
import { isOwnedBy, selectorOf } from "./workload.js";

/**
 * @import {Subject} from "./details.js"
 * @typedef {{pod: string, container: string, label: string, path: string, run: import("./containers.js").Run}} Source
 * @typedef {{pod: string, container: string, label: string, hue: number, number: number, time: string, text: string}} Line
 */

const MAX_LOGS = 12;
const TAIL_LINES = 200;
const MAX_CHARACTERS = 200_000;
/** A node that is down must not hold back the saving of the other logs for ever. */
const SAVE_MILLIS = 120_000;
/** Number of colours that the style sheet has for `data-hue`. */
const HUES = 4;

/**
 * @param {HTMLElement} parent
 * @param {Subject} subject
 */
export function showAllLogs(parent, subject) {
  const error = alertLine();
  const failures = h("div.failures");
  const note = h("small");
  /** @type {Source[]} */
  let sources = [];
  /** @param {Line} line */
  const drawLine = ({ pod, label, hue, time }) =>
    h("div", { "data-hue": hue, title: time }, link("Pod", subject.namespace, pod, label), " ");
  parent.append(error);
  const { update } = logView(parent, () => readWhole(subject, sources), drawLine);
  parent.append(failures, note);

  /** The logs that are shown, by the id of their run. @type {Map<string, Stream>} */
  const streams = new Map();
  const render = () => update(() => byTime([...streams.values()].flatMap((stream) => stream.lines())));
  let opened = 0;

  followPods(subject, error, (pods) => {
    const newestFirst = pods.toSorted(
      (a, b) => Date.parse(b.metadata.creationTimestamp) - Date.parse(a.metadata.creationTimestamp),
    );
    sources = newestFirst.flatMap(sourcesOf);
    const chosen = sources.slice(0, MAX_LOGS);
    for (const [id, stream] of streams) {
      if (chosen.some(({ run }) => run.id === id)) continue;
      stream.close();
      streams.delete(id);
    }
    for (const source of chosen) {
      const stream = streams.get(source.run.id) ?? new Stream(opened++ % HUES, subject.signal, render);
      streams.set(source.run.id, stream);
      stream.follow(source);
    }
    failures.replaceChildren(...[...streams.values()].map(({ failure }) => failure));
    render();

    const part = sources.length > MAX_LOGS ? `the newest ${MAX_LOGS} of ` : "";
    note.textContent = sources.length
      ? `The last ${TAIL_LINES} lines of ${part}${count(sources.length, "container")}.`
      : "No container has started.";
  });
}

/** The last lines of one run of a container. */
class Stream {
  failure = h("p");
  /** @type {() => Line[]} */
  lines = () => [];
  #closed = new AbortController();

  /**
   * @param {number} hue
   * @param {AbortSignal} signal
   * @param {() => void} onChange
   */
  constructor(hue, signal, onChange) {
    this.hue = hue;
    this.onChange = onChange;
    this.read = restartable(AbortSignal.any([signal, this.#closed.signal]));
  }

  /** @param {Source} source */
  follow(source) {
    this.failure.dataset.source = source.label;
    this.read(source.run, (signal) => {
      const options = { signal, line: this.failure, isRunning: source.run.isRunning, maxCharacters: MAX_CHARACTERS };
      followLog(`${source.path}&tailLines=${TAIL_LINES}`, options, (read) => {
        this.lines = () => parseLines(read().slice(-TAIL_LINES), source, this.hue);
        this.onChange();
      });
    });
  }

  close() {
    this.#closed.abort();
  }
}

/**
 * Calls `listener` with the pods of the subject, now and after each change of them or of its selector.
 * @param {Subject} subject
 * @param {Element} line
 * @param {(pods: any[]) => void} listener
 */
function followPods(subject, line, listener) {
  const { kind, namespace } = subject;
  const listPods = restartable(subject.signal);
  /** @param {string} labelSelector */
  const select = (labelSelector) =>
    listPods(labelSelector, (signal) => {
      // An empty selector would list every pod of the namespace.
      if (!labelSelector) listener([]);
      else followList(`/api/v1/namespaces/${namespace}/pods`, { labelSelector }, { signal, line }, listener);
    });
  if (kind.id !== "CronJob") {
    subject.watch((object) => select(selectorOf(object)));
    return;
  }

  const listJobs = restartable(subject.signal);
  subject.watch(({ metadata: { uid } }) => {
    /** @param {any[]} jobs */
    const onJobs = (jobs) => {
      const names = jobs.filter((job) => isOwnedBy(job, uid)).map((job) => job.metadata.name);
      select(names.length ? `job-name in (${names.sort()})` : "");
    };
    listJobs(uid, (signal) => followList(`/apis/batch/v1/namespaces/${namespace}/jobs`, {}, { signal, line }, onJobs));
  });
}

/**
 * The containers of a pod that have a log.
 * @param {any} pod
 * @returns {Source[]}
 */
function sourcesOf(pod) {
  const { namespace, name } = pod.metadata;
  const containers = containersOf(pod);
  // A random suffix tells pods apart; an ordinal needs its name.
  const suffix = name.replace(/.*-(?=\w{5}$)/, "");
  return containers.flatMap((container) => {
    const run = latestRun(container);
    if (!run?.id) return [];
    const query = `container=${container.name}&previous=${run.previous}&timestamps=true`;
    const path = `/api/v1/namespaces/${namespace}/pods/${name}/log?${query}`;
    const label = containers.length > 1 ? `${suffix}/${container.name}` : suffix;
    return [{ pod: name, container: container.name, label, path, run }];
  });
}

/**
 * Splits the timestamp from each line, and drops the lines that have none.
 * @param {{number: number, text: string}[]} lines
 * @param {Source} source
 * @param {number} hue
 * @returns {Line[]}
 */
function parseLines(lines, { pod, container, label }, hue) {
  return lines.flatMap(({ number, text: whole }) => {
    const [, time, text] = whole.match(/^(\d{4}-\S+) (.*)/s) ?? [];
    return time ? [{ pod, container, label, hue, number, time, text }] : [];
  });
}

/** @param {Line[]} lines */
const byTime = (lines) => lines.sort((a, b) => Date.parse(a.time) - Date.parse(b.time));

/**
 * Reads the whole logs of all containers into one file.
 * @param {Subject} subject
 * @param {Source[]} sources
 */
async function readWhole(subject, sources) {
  const signal = AbortSignal.any([subject.signal, AbortSignal.timeout(SAVE_MILLIS)]);
  /** @param {Source} source */
  const read = async (source) => {
    const log = await request(source.path, { signal })
      .then((response) => response.text())
      .catch((error) => `${new Date().toISOString()} (no log: ${error.message})`);
    const texts = withoutColours(log).split("\n");
    const lines = texts.map((text, number) => ({ number, text }));
    return parseLines(lines, source, 0);
  };
  const logs = await Promise.all(sources.map(read));
  subject.signal.throwIfAborted();
  const texts = byTime(logs.flat()).map(({ time, pod, container, text }) => `${time} ${pod}/${container} ${text}\n`);
  return new File(texts, `${subject.namespace}_${subject.name}.log`);
}
