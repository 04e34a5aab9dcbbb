// Background work that must start again when its input changes, such as a watch with a selector.

/**
 * Returns a function that keeps one task running. Call it with the task's input, as often as you
 * like. If the input differs from the last one, it aborts the old task and calls `start`.
 * @param {AbortSignal} signal Ends the task for good.
 * @returns {(input: unknown, start: (signal: AbortSignal) => unknown) => void}
 */
export function restartable(signal) {
  /** @type {{key: string, controller: AbortController} | undefined} */
  let running;
  return (input, start) => {
    const key = JSON.stringify(input);
    if (signal.aborted || running?.key === key) return;
    running?.controller.abort();
    running = { key, controller: new AbortController() };
    start(AbortSignal.any([signal, running.controller.signal]));
  };
}
