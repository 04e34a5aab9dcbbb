// Remembers the server's kinds for the menus and the permissions.

import { discover } from "./api.js";

/** @type {Promise<import("./api.js").Kind[]> | undefined} */
let kinds;

/** The kinds that the server can list. A failure is not remembered. */
export function allKinds() {
  kinds ??= discover().catch((error) => {
    forgetKinds();
    throw error;
  });
  return kinds;
}

/** Makes the next call of `allKinds` ask the server, which may have new custom resources. */
export function forgetKinds() {
  kinds = undefined;
}
