// The page's only message about its connection. While the message is shown, link.css dims the old data.

import { h } from "./dom.js";
import { hasSkiffctl } from "./proxy.js";

const PROXY = hasSkiffctl ? "`skiffctl dashboard`" : "your proxy";
const RETRYING = "The page keeps trying.";

/** The reasons why the page's data may be old, and what happens next. Commands are in backticks. */
const PROBLEMS = {
  master: { cause: "The master does not answer.", advice: RETRYING },
  quorum: { cause: "The masters have no leader, because too few of them can reach each other.", advice: RETRYING },
  proxy: {
    cause: `The page cannot reach ${PROXY}.`,
    advice: hasSkiffctl ? "Start it again, and open the address that it prints." : `Start it again. ${RETRYING}`,
  },
  account: {
    cause: "The cluster no longer accepts your account.",
    advice: `Get a new kubeconfig, and start ${PROXY} with it.`,
  },
  token: {
    cause: "This page's token is missing or wrong.",
    advice: "Open the whole address that `skiffctl dashboard` printed.",
  },
  unsupported: {
    cause: "The master is older than this page, or does not let your account use the dashboard.",
    advice: `Ask the cluster's administrator. ${RETRYING}`,
  },
  busy: { cause: "The master is too busy, or your account has too many dashboards open.", advice: RETRYING },
};

/** @typedef {keyof typeof PROBLEMS} Problem */

const root = document.documentElement;
const banner = h("div", { id: "link", role: "status" });
document.body.prepend(banner);
// The page makes room for the banner, so that the banner covers no button.
new ResizeObserver(() => root.style.setProperty("--banner", `${banner.offsetHeight}px`)).observe(banner);

/** Describes `problem` in one sentence. @param {Problem} problem */
export const causeOf = (problem) => PROBLEMS[problem].cause;

/** @param {Problem} problem @param {Date?} freshAt When the page last had current data, if ever. */
export function showBanner(problem, freshAt) {
  const { cause, advice } = PROBLEMS[problem];
  const age = freshAt ? `What you see is from ${describeTime(freshAt)}. ` : "";
  banner.replaceChildren(h("p", {}, h("b", {}, withCommands(cause)), " ", age, withCommands(advice)));
  root.dataset.link = problem;
}

export function hideBanner() {
  banner.replaceChildren();
  delete root.dataset.link;
}

/** @param {Date} time */
function describeTime(time) {
  const isToday = time.toDateString() === new Date().toDateString();
  return isToday ? time.toLocaleTimeString() : time.toLocaleString();
}

/** @param {string} text */
function withCommands(text) {
  return text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));
}
