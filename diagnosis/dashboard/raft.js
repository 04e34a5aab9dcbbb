// The view of the masters: their roles, terms and logs in Raft, and the recent elections.

import { clocks, since } from "./ages.js";
import { follow, lines, request } from "./api.js";
import { alertLine, compare, count, h, show } from "./dom.js";
import { may } from "./rights.js";
import { restartable } from "./tasks.js";
import { followList } from "./watch.js";

/**
 * A line of the stream, which apiserver/src/additions/raft/overview.rs describes.
 * @typedef {{state: "HasLeader" | "Electing" | "NoMajority" | "Etcd", leader: number | null, masters: Master[]}} Overview
 * @typedef {{
 *   id: number, name: string, isVoter: boolean, isServing: boolean, answers: boolean, raft: RaftState | null,
 * }} Master
 * @typedef {{role: keyof typeof ROLE_COLOURS, term: number, lastIndex: number, appliedIndex: number}} RaftState
 * @typedef {{time: string, message: string}} Election
 */

const PATH = "/skiff/raft";
const ELECTIONS_NAMESPACE = "default";
const MAX_ELECTIONS = 5;
/** The pause before the stream is opened again. It is short, because an election takes only about a second. */
const REOPEN_MILLIS = 250;
const ROLE_COLOURS = { Leader: "Done", Follower: "Waiting", Electing: "Warning", Learner: "Unchecked" };

/** Whether the master serves this view, and the account may see it. */
export async function maySeeRaft() {
  try {
    await request(`${PATH}?check`);
    return true;
  } catch {
    return false;
  }
}

/** @param {HTMLElement} parent @param {{signal: AbortSignal}} options */
export function showRaft(parent, { signal }) {
  const error = alertLine();
  const summary = h("p.raft-summary", { role: "status" });
  const cards = h("div.raft-masters");
  const elections = h("section.raft-elections", { hidden: true });
  parent.append(h("h1", {}, "Masters"), error, summary, cards, elections);

  const setHasLeader = showElections(elections, signal);
  // After a failover, the stream may come from a master that has never observed the lost master.
  /** @type {Master[]} */
  let masters = [];

  /** @param {Overview} overview */
  function draw(overview) {
    masters = overview.masters.map((master) => withLastKnownState(master, masters));
    show(cards, masters, drawCard);

    const { colour, sentence } = summarize(overview);
    summary.dataset.state = colour;
    // A screen reader announces each assignment.
    if (summary.textContent !== sentence) summary.textContent = sentence;
    setHasLeader(overview.state === "HasLeader");
  }

  /** @param {AbortSignal} round */
  async function readStream(round) {
    try {
      for await (const overview of lines(PATH, { signal: round })) {
        parent.classList.add("raft-live");
        draw(overview);
      }
    } finally {
      parent.classList.remove("raft-live");
    }
  }
  follow(signal, error, readStream, REOPEN_MILLIS);
}

/** @param {Master} master @param {Master[]} earlier @returns {Master} */
function withLastKnownState(master, earlier) {
  const known = earlier.find((other) => other.id === master.id);
  return { ...master, raft: master.raft ?? known?.raft ?? null };
}

/** Says in one sentence what the group is doing. @param {Overview} overview */
function summarize({ state, leader: leaderId, masters }) {
  if (state === "Etcd") {
    const sentence = "An external etcd keeps this cluster's data, so the masters do not run Raft.";
    return { colour: "Unchecked", sentence };
  }
  const leader = masters.find((master) => master.id === leaderId);
  // The masters are asked one by one, so a follower can name the winner before the winner's card shows it.
  const isUnconfirmed = leader?.answers && leader.raft?.role !== "Leader";
  if (state === "Electing" || isUnconfirmed) {
    return { colour: "Warning", sentence: "The masters are electing a leader, and writes wait for the result." };
  }
  const voters = masters.filter((master) => master.isVoter);
  const answering = voters.filter((master) => master.answers).length;
  const majority = Math.floor(voters.length / 2) + 1;
  const share = `${answering} of ${count(voters.length, "voter")} ${answering === 1 ? "answers" : "answer"}`;
  if (state === "NoMajority") {
    return { colour: "Failed", sentence: `There is no majority: ${share}, but a leader needs ${majority}.` };
  }

  const name = leader?.name ?? "A new master";
  if (leader && !leader.answers) {
    return { colour: "Warning", sentence: `${name} was elected leader, but it does not answer.` };
  }
  if (masters.length === 1) {
    return { colour: "Done", sentence: `${name} is the only master, so it is always the leader.` };
  }
  const colour = answering === voters.length ? "Done" : "Warning";
  return { colour, sentence: `${name} is the leader, and ${share}.` };
}

/** @param {Master} master */
function drawCard({ name, isServing, answers, raft }) {
  const role = answers && raft ? raft.role : null;
  let note = isServing ? "Serves this page" : "";
  if (!answers && raft) note = `Last known values (${raft.role})`;

  /** @param {string} label @param {number | undefined} value */
  const row = (label, value) => [h("dt", {}, label), h("dd", {}, String(value ?? "–"))];
  const values = [
    ...row("Term", raft?.term),
    ...row("Last log index", raft?.lastIndex),
    ...row("Applied index", raft?.appliedIndex),
  ];
  return h(
    "section.raft-master",
    { "aria-label": name, "data-role": role ?? "Silent", "data-state": role ? ROLE_COLOURS[role] : "Failed" },
    h("h2", {}, name),
    h("p.raft-role", {}, role ?? "No answer"),
    h("dl", {}, values),
    h("p.raft-note", {}, note),
  );
}

/**
 * Shows the recent elections in `section`, if the account may read their Events. Returns a function that takes whether
 * there is a leader. Events cannot be read without a leader, so the list rests during that time.
 * @param {HTMLElement} section @param {AbortSignal} signal
 * @returns {(hasLeader: boolean) => void}
 */
function showElections(section, signal) {
  const error = alertLine();
  const list = h("ul");
  section.append(h("h2.label", {}, "Recent elections"), error, list);

  /** @param {{lastTimestamp: string, message: string, metadata: {resourceVersion: string}}[]} events */
  function draw(events) {
    // Two elections can have the same time, because an Event's time has only whole seconds.
    const newestFirst = events.toSorted((a, b) => compare(b.metadata.resourceVersion, a.metadata.resourceVersion));
    const recent = newestFirst.slice(0, MAX_ELECTIONS);
    const elections = recent.map((event) => ({ time: event.lastTimestamp, message: event.message }));
    show(list, elections, drawElection);
    section.hidden = !elections.length;
  }

  /** @param {AbortSignal} whileLed */
  async function followEvents(whileLed) {
    const isAllowed = await may("list", "events", ELECTIONS_NAMESPACE);
    if (!isAllowed) return;
    const path = `/api/v1/namespaces/${ELECTIONS_NAMESPACE}/events`;
    followList(path, { fieldSelector: "reason=LeaderElected" }, { signal: whileLed, line: error }, draw);
  }

  const restart = restartable(signal);
  return (hasLeader) => restart(hasLeader, (whileLed) => hasLeader && followEvents(whileLed));
}

/** @param {Election} election */
function drawElection({ time, message }) {
  const age = h("span", {}, clocks(`${since(time)} ago`));
  return h("li", {}, age, h("span", {}, message));
}
