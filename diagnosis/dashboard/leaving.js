// Asks before the user leaves work that would be lost, such as an unsaved edit, a drain or a shell.

/**
 * `question` returns the sentence to ask, or "" if nothing would be lost now. Work that
 * `survivesNavigation` is lost only if the page is reloaded or closed.
 * @typedef {{question: () => string, survivesNavigation?: boolean}} Work
 */

/** @type {Set<Work>} */
const guarded = new Set();

/**
 * Protects `work` until `signal` aborts.
 * @param {AbortSignal} signal
 * @param {Work} work
 */
export function guard(signal, work) {
  if (signal.aborted) return;
  guarded.add(work);
  signal.addEventListener("abort", () => guarded.delete(work));
}

/** Whether the panel may be replaced. Asks the user if that would end some work. */
export function mayLeave() {
  const endangered = [...guarded].filter((work) => !work.survivesNavigation);
  const questions = endangered.map((work) => work.question()).filter(Boolean);
  return questions.length === 0 || confirm(questions.join("\n"));
}

addEventListener("beforeunload", (event) => {
  // Browsers ask in their own words, and show no sentence of the page.
  if ([...guarded].some((work) => work.question())) event.preventDefault();
});
