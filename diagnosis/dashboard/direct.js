// Save and Apply with the API server alone, behind `kubectl proxy`.
//
// The page has no YAML parser, so the server parses each text. The answers have the form of those from
// `skiffctl dashboard`.

import { checkWritable, discover, pathOf, request } from "./api.js";

/**
 * @import {Result} from "./apply.js"
 * @import {Saved} from "./editor.js"
 * @typedef {{apiVersion: string, kind: string, namespace: string, name: string, body: string}} Manifest
 * @typedef {{method: string, type: string, accept?: string, body: string}} Write
 * @typedef {Error & {code?: number}} Failure
 */

const MANAGER = "fieldManager=skiff-dashboard";
const APPLY = { method: "PATCH", type: "application/apply-patch+yaml" };
const WAY_OUT = "With `skiffctl dashboard`, this page also takes JSON, lists and old versions.";
/** The server's words for a repeated key. The line is that of the key's value. */
const REPEATED_KEY = /line (\d+): key "(.*)" already set in map/;
const METADATA = /^metadata:(.*(\n([ #].*)?)*)/m;
/** The kinds whose objects other objects may need. */
const PREREQUISITES = ["Namespace", "CustomResourceDefinition"];

/**
 * The text has the resourceVersion, so the server refuses to overwrite a newer object.
 * @param {string} path @param {string} original @param {string} body @returns {Promise<Saved>}
 */
export async function saveDirectly(path, original, body) {
  const version = original.match(/^ {2}resourceVersion: "(\d+)"$/m)?.[1];
  const versionLine = new RegExp(`^[^#\\n]*\\bresourceVersion"?: *["']${version}["']`, "m");
  if (!versionLine.test(body)) {
    throw new Error(`Keep resourceVersion: "${version}" in metadata. It protects the changes of other people.`);
  }
  try {
    const options = { method: "PUT", type: "application/yaml", accept: "application/yaml", body };
    const response = await writeStrictly(path, MANAGER, options);
    const text = await response.text();
    return { text, changed: !versionLine.test(text), warnings: [] };
  } catch (error) {
    if (/** @type {Failure} */ (error).code !== 409) throw error;
    const advice = "Copy your edit and press Reload, or use `skiffctl dashboard`, which merges edits.";
    const message = `Somebody else changed this object while you were editing. Nothing was saved. ${advice}`;
    throw new Error(message, { cause: error });
  }
}

/** Applies each document on the server. @param {{text: string, namespace: string, dryRun: boolean}} action */
export async function applyDirectly({ text, namespace: chosen, dryRun }) {
  checkWritable();
  const manifests = splitDocuments(text).map(identify);
  if (!manifests.length) throw new Error("The text has no objects.");
  const prerequisites = manifests.filter((manifest) => PREREQUISITES.includes(manifest.kind));
  const others = manifests.filter((manifest) => !prerequisites.includes(manifest));

  /** @type {Result[]} */
  const results = [];
  /** The prerequisites that a dry run has accepted but not created. @type {Manifest[]} */
  const pending = [];
  for (const group of [prerequisites, others]) {
    // The first group may define kinds for the second.
    const kinds = await discover();
    for (const manifest of group) {
      const { body, ...identity } = manifest;
      const kind = kinds.find((one) => one.apiVersion === manifest.apiVersion && one.kind === manifest.kind);
      const namespace = kind?.namespaced ? manifest.namespace || chosen || "default" : "";
      const path = kind && pathOf(kind, namespace, manifest.name);
      const failure = path ? await tryApply(path, body, dryRun) : unknownKind(manifest);
      if (!failure && dryRun && group === prerequisites) pending.push(manifest);
      const outcome = describeOutcome(failure, { ...manifest, namespace }, pending);
      results.push({ ...identity, namespace, ...outcome, warnings: [] });
    }
  }
  return results;
}

/** @param {string} path @param {string} body @param {boolean} dryRun @returns {Promise<?Failure>} */
async function tryApply(path, body, dryRun) {
  try {
    const text = (await exists(path)) ? body : withoutIdentity(body);
    await writeStrictly(path, `${MANAGER}&force=true${dryRun ? "&dryRun=All" : ""}`, { ...APPLY, body: text });
    return null;
  } catch (error) {
    return /** @type {Failure} */ (error);
  }
}

/** An account may be allowed to write an object but not to read it. @param {string} path */
const exists = (path) =>
  request(path).then(
    () => true,
    (error) => error.code !== 404,
  );

/**
 * Turns the uid and the resourceVersion of an exported object into comments, so that the server can create it again.
 * @param {string} body
 */
function withoutIdentity(body) {
  return body.replace(METADATA, (metadata) => metadata.replace(/^(?= {2}(uid|resourceVersion): )/gm, "#"));
}

/** @param {Manifest} manifest @returns {Failure} */
function unknownKind({ apiVersion, kind }) {
  return Object.assign(new Error(`The server lists no kind ${kind} in ${apiVersion}. ${WAY_OUT}`), { code: 404 });
}

/** @param {?Failure} failure @param {Manifest} manifest @param {Manifest[]} pending */
function describeOutcome(failure, manifest, pending) {
  if (!failure) return { done: "applied" };
  const needed = failure.code === 404 && pending.find((candidate) => isNeededBy(candidate, manifest));
  return needed ? { waitsFor: `${needed.kind} ${needed.name}` } : { error: failure.message };
}

/** @param {Manifest} prerequisite @param {Manifest} manifest */
function isNeededBy({ kind, name, body }, manifest) {
  if (kind === "Namespace") return name === manifest.namespace;
  const [group] = manifest.apiVersion.split("/");
  const namedKinds = [...body.matchAll(/\bkind: +["']?(\w+)/g)].map((match) => match[1]);
  return name.endsWith(`.${group}`) && namedKinds.includes(manifest.kind);
}

/**
 * Sends a text, and fails if it has an unknown field or a repeated key.
 * @param {string} path @param {string} query @param {Write} options
 */
async function writeStrictly(path, query, options) {
  try {
    return await request(`${path}?${query}&fieldValidation=Strict`, options);
  } catch (error) {
    const { message } = /** @type {Failure} */ (error);
    throw REPEATED_KEY.test(message) ? repeatedKeyError(message, options.body) : error;
  }
}

/** @param {string} complaint The server's message. @param {string} text */
function repeatedKeyError(complaint, text) {
  const [, valueLine, key] = complaint.match(REPEATED_KEY) ?? [];
  const lines = text.split("\n", Number(valueLine));
  const keyLine = lines.findLastIndex((line) => line.replaceAll(/["']/g, "").includes(`${key}:`)) + 1;
  return new Error(`line ${keyLine || valueLine}: key "${key}" is repeated; ${suggestFix(text)}`);
}

/** @param {string} text A text with a repeated key. */
function suggestFix(text) {
  const hasTwoManifests = (text.match(/^kind:/gm) ?? []).length > 1;
  if (hasTwoManifests) return "put a line with --- between two manifests";
  const fix = "remove one of the two, or join their values";
  return text.includes("<<:") ? `${fix}. To override a key of a merge (<<), use \`skiffctl dashboard\`.` : fix;
}

/**
 * Returns the documents that are not empty. Each begins with a comment for each line before it, so that the server's
 * errors have the line numbers of the whole text.
 * @param {string} text
 */
function splitDocuments(text) {
  const documents = [];
  let linesBefore = 0;
  for (const part of text.split(/^---(?=\s|$) */m)) {
    if (/^ *[^#\s]/m.test(part)) documents.push("#\n".repeat(linesBefore) + part);
    linesBefore += part.split("\n").length - 1;
  }
  return documents;
}

/** Reads the parts of a manifest's path. The server refuses a wrong guess. @param {string} body @returns {Manifest} */
function identify(body) {
  const apiVersion = findValue(body, "^apiVersion");
  const kind = findValue(body, "^kind");
  const metadata = body.match(METADATA)?.[1] ?? "";
  const indent = metadata.match(/\n( +)\w/)?.[1];
  const keyStart = metadata.trimStart().startsWith("{") ? "[{,] *" : `^${indent}`;
  const name = findValue(metadata, `${keyStart}name`);
  if (!apiVersion || !kind || !name) {
    throw new Error(`Nothing was applied: each manifest needs lines for apiVersion, kind and a name. ${WAY_OUT}`);
  }
  return { apiVersion, kind, name, namespace: findValue(metadata, `${keyStart}namespace`), body };
}

/**
 * Returns the value of the first key that matches the pattern `key`, or "".
 * @param {string} text @param {string} key
 */
function findValue(text, key) {
  return text.match(new RegExp(`${key}: +["']?([^\\s"',}]+)`, "m"))?.[1] ?? "";
}
