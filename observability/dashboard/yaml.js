// Writes YAML. The API server does the parsing.

const PLAIN = /^[A-Za-z_/]([\w./@=-]|[: ](?=[\w./]))*$/;
const KEYWORD = /^(y|n|yes|no|on|off|true|false|null)$/i;
/** Printable lines that a literal block keeps as they are. */
const BLOCK = /^[!-~][ -~]*\n([ -~\n]*[!-~]\n?)?$/;
/** Characters that JSON leaves as they are, and YAML refuses or folds. */
const SPECIAL = /[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]/g;

const isNested = (value) => value !== null && typeof value === "object" && Object.keys(value).length > 0;

export function toYaml(value, indent = "") {
  if (typeof value === "string" && BLOCK.test(value)) {
    return [value.endsWith("\n") ? "|" : "|-", ...value.replace(/\n$/, "").split("\n")].join(`\n${indent}`);
  }
  if (!isNested(value)) return scalar(value);
  const inner = `${indent}  `;
  const field = ([key, child]) => {
    const own = Array.isArray(child) ? indent : inner;
    return `${scalar(key)}:${isNested(child) ? `\n${own}` : " "}${toYaml(child, own)}`;
  };
  const entries = Array.isArray(value)
    ? value.map((item) => `- ${toYaml(item, inner)}`)
    : Object.entries(value).map(field);
  return entries.join(`\n${indent}`);
}

/** Parses JSON without rounding 64-bit integers. */
export function parseExactly(text) {
  const isRounded = (value, source) =>
    typeof value === "number" && !Number.isSafeInteger(value) && /^-?\d+$/.test(source);
  return JSON.parse(text, (_, value, context) =>
    isRounded(value, context?.source) ? BigInt(context.source) : value,
  );
}

function scalar(value) {
  if (typeof value === "bigint") return String(value);
  if (typeof value === "string" && PLAIN.test(value) && !KEYWORD.test(value)) return value;
  return JSON.stringify(value).replace(
    SPECIAL,
    (one) => `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`,
  );
}
