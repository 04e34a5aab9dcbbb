// Lays out a directed graph in layers from left to right, or downward in a narrow room.
//
// Nodes take the even layers. An edge gets a place of its own in each layer that it crosses, so
// that it passes through no node and its label covers no other.

/**
 * A node, or without an id the place of an edge.
 * @typedef {{id: string, layer: number, size: number, x: number, y: number, before: Item[], after: Item[]}} Item
 */

/** Sizes along the layers (x) and across them (y). `DOWN` is drawn with x and y swapped. */
const RIGHT = { width: 156, height: 58, node: 76, edge: 44, label: 52, least: 124, most: 240 };
export const DOWN = { width: 58, height: 136, node: 146, edge: 24, label: 24, least: 84, most: 84 };
const DOWN_LABEL = 84;
const SWEEPS = 5;

/** @param {number[]} numbers */
const mean = (numbers) => numbers.reduce((sum, one) => sum + one, 0) / numbers.length;

/**
 * Returns a box for each id in `pairs`, and a path with the place of its label for each pair.
 * @param {string[][]} pairs
 * @param {number} room
 */
export function layOut(pairs, room, size = RIGHT) {
  const isDown = size === DOWN;
  /** @type {Item[][]} */
  const layers = [];
  /** @type {(layer: number, id?: string) => Item} */
  const place = (layer, id = "") => {
    const item = { layer, id, size: id ? size.node : size.edge, x: 0, y: 0, before: [], after: [] };
    (layers[layer] ??= []).push(item);
    return item;
  };
  const nodes = new Map([...depths(pairs)].map(([id, depth]) => [id, place(2 * depth, id)]));
  const chains = pairs.map((pair) => {
    const [left, right] = pair.flatMap((id) => nodes.get(id) ?? []).sort((a, b) => a.layer - b.layer);
    const chain = [left, place(left.layer + 1)];
    if (isDown) chain[1].size = DOWN_LABEL;
    for (let layer = left.layer + 2; layer <= right.layer; layer++)
      chain.push(layer < right.layer ? place(layer) : right);
    chain.slice(1).forEach((item, index) => {
      item.before.push(chain[index]);
      chain[index].after.push(item);
    });
    return left.id === pair[0] ? chain : chain.reverse();
  });
  for (let sweep = 0; sweep < SWEEPS; sweep++)
    for (const layer of sweep % 2 ? layers.toReversed() : layers) arrange(layer, sweep % 2 ? "after" : "before");
  for (const layer of layers.filter((_, index) => index % 2)) arrange(layer, "before", "after");

  const [all, columns, gaps] = [layers.flat(), Math.ceil(layers.length / 2), layers.length >> 1];
  const gap = Math.min(Math.max((room - 4 - columns * size.width) / (gaps || 1), size.least), size.most);
  const top = Math.min(...all.map((item) => item.y - item.size / 2));
  for (const item of all) {
    item.x = 2 + (size.width + item.layer * (size.width + gap)) / 2;
    item.y -= top;
  }
  /** @type {(x: number, y: number) => number[]} */
  const turn = (x, y) => (isDown ? [y, x] : [x, y]);
  /** @param {Item} item */
  const box = ({ id, x, y }) => {
    const [[left, top], [width, height]] = [turn(x - size.width / 2, y - size.height / 2), turn(size.width, size.height)];
    return { id, left, top, width, height };
  };
  const breadth = Math.max(0, ...all.map((item) => item.y + item.size / 2));
  const [width, height] = turn(4 + columns * size.width + gaps * gap, breadth);
  const paths = chains.map((chain) => ({ ...path(chain, size), at: turn(chain[1].x, chain[1].y), isDown }));
  return { boxes: [...nodes.values()].map(box), paths, width, height };
}

/**
 * The longest way to each node. An edge that closes a circle does not count.
 * @param {string[][]} pairs
 */
function depths(pairs) {
  /** @type {[Set<string>, string[], Map<string, number>]} */
  const [seen, order, depths] = [new Set(), [], new Map()];
  /** @param {string} id */
  const callers = (id) => pairs.filter(([, to]) => to === id).map(([from]) => from);
  /** @param {string} id */
  const visit = (id) => {
    if (seen.has(id)) return;
    seen.add(id);
    for (const [from, to] of pairs.toReversed()) if (from === id) visit(to);
    order.unshift(id);
  };
  for (const id of pairs.flat().sort((a, b) => callers(a).length - callers(b).length)) visit(id);
  for (const id of order) depths.set(id, Math.max(0, ...callers(id).map((from) => (depths.get(from) ?? -1) + 1)));
  return depths;
}

/**
 * Moves each item level with its neighbours. Items that would overlap form a block around their mean.
 * @param {Item[]} layer
 * @param {("before" | "after")[]} sides
 */
function arrange(layer, ...sides) {
  for (const item of layer) {
    const neighbours = sides.flatMap((side) => item[side]);
    if (neighbours.length) item.y = mean(neighbours.map(({ y }) => y));
  }
  /** @type {Item[][]} */
  const blocks = [];
  /** @param {Item[]} block */
  const size = (block) => mean(block.map((item) => item.size)) * block.length;
  /** @param {Item[]} block */
  const top = (block) => mean(block.map(({ y }) => y)) - size(block) / 2;
  for (const item of layer.sort((a, b) => a.y - b.y)) {
    const block = [item];
    while (blocks.length && top(blocks[0]) + size(blocks[0]) > top(block)) block.unshift(...(blocks.shift() ?? []));
    blocks.unshift(block);
  }
  for (const block of blocks) {
    let end = top(block);
    for (const item of block) item.y = (end += item.size) - item.size / 2;
  }
}

/** @param {Item[]} chain @param {typeof RIGHT} size */
function path(chain, size) {
  const [[first, label], [beforeLast, last]] = [chain, chain.slice(-2)];
  const way = Math.sign(label.x - first.x);
  /** @param {Item} item */
  const half = (item) => (way * (item.layer % 2 ? size.label : size.width)) / 2;
  // Edges meet a node side by side, in the order of their other ends.
  /** @type {(item: Item, other: Item) => number} */
  const level = (item, other) => {
    const side = (other.x < item.x ? item.before : item.after).toSorted((a, b) => a.y - b.y);
    return item.y + ((side.indexOf(other) + 0.5) / side.length - 0.5) * (size.height - 14);
  };
  let [x, y] = [first.x + half(first), level(first, label)];
  let d = `M${x} ${y}`;
  /** @type {(toX: number, toY: number) => void} */
  const curve = (toX, toY) => {
    d += `H${x}C${(x + toX) / 2} ${y} ${(x + toX) / 2} ${toY} ${toX} ${toY}`;
    [x, y] = [toX, toY];
  };
  for (const item of chain.slice(1, last.id ? -1 : undefined)) {
    curve(item.x - half(item), item.y);
    x = item.x + half(item);
  }
  const arrival = last.id ? way : -way;
  if (last.id) curve(last.x - half(last) - way * 8, level(last, beforeLast));
  else {
    // A call within one workload turns round.
    d += `H${x}a10 10 0 0 1 0 20`;
    [x, y] = [x - size.label, y + 20];
    curve(first.x + half(first) + 8, level(first, label) + 10);
  }
  return { d, head: `M${x} ${y - 4}l${arrival * 7} 4l${arrival * -7} 4z` };
}
