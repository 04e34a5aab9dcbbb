// Says which program stands between the browser and the master. `skiffctl dashboard` replaces this file.

/** Whether `skiffctl dashboard` serves this page. Otherwise a plain proxy does, such as `kubectl proxy`. */
export const hasSkiffctl = /** @type {boolean} */ (false);
