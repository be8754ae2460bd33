// A diagram of a virtual host: exchanges, queues and dead-letter routes.
import { html, useEffect, useMemo, useSignal } from "../lib.js";
import { consult, path, usePoll } from "../api.js";
import { count, many, rate, short } from "../format.js";
import { adjust, route, to } from "../route.js";
import { Awaiting, Empty, Failure, Page, usePainted } from "../ui.js";
import { oneVhost } from "../vhosts.js";
import { pauseText } from "./pause.js";
import { headersFrom } from "./publish.js";

const QUEUES_MAX = 60;
const WIDTH = 210;
const HEIGHT = 46;
const GAP_X = 120;
const GAP_Y = 16;

/**
 * An exchange or a queue. An exchange that does not exist has no `of`.
 * @typedef {object} GraphBox
 * @property {string} id
 * @property {"exchange" | "queue"} kind
 * @property {string} name
 * @property {Partial<Api.ExchangeRow & Pick<Api.QueuePageRow, "messages" | "rate_out" | "attention" | "paused_by" | "paused_since">>} [of]
 */

/** @typedef {{ from: string, to: string, labels: string[], rate: number, isDead?: boolean }} GraphLine */
/** @typedef {{ x: number, y: number }} Spot */

/**
 * Assigns each box a column to the right of its predecessors, ignoring cycles.
 * @param {GraphBox[]} boxes
 * @param {GraphLine[]} lines
 */
function layersOf(boxes, lines) {
  /** @type {Map<string, number>} */
  const layer = new Map();
  /** @type {Set<string>} */
  const path = new Set();
  const incoming = Map.groupBy(lines, (line) => line.to);
  /**
   * @param {string} id
   * @returns {number}
   */
  const visit = (id) => {
    if (layer.has(id)) return layer.get(id);
    path.add(id);
    let own = 0;
    for (const { from } of incoming.get(id) ?? []) {
      // Skips edges that close a cycle, which dead-letter routes often do.
      if (!path.has(from)) own = Math.max(own, visit(from) + 1);
    }
    path.delete(id);
    layer.set(id, own);
    return own;
  };
  for (const box of boxes) visit(box.id);
  return layer;
}

/**
 * Places boxes in columns, each near those that it is connected with.
 * @param {GraphBox[]} boxes
 * @param {GraphLine[]} lines
 */
function arranged(boxes, lines) {
  const layer = layersOf(boxes, lines);
  /** @type {GraphBox[][]} */
  const columns = [];
  for (const box of boxes) {
    const at = layer.get(box.id);
    columns[at] ??= [];
    columns[at].push(box);
  }
  /** @type {Map<string, number>} */
  const place = new Map();
  /** @param {GraphBox[]} column */
  const noteRows = (column) => {
    for (const [row, box] of column.entries()) place.set(box.id, row);
  };
  for (const column of columns) noteRows(column);
  /** @type {Map<string, string[]>} */
  const neighbours = new Map();
  for (const box of boxes) neighbours.set(box.id, []);
  for (const { from, to: end } of lines) {
    neighbours.get(from).push(end);
    neighbours.get(end).push(from);
  }
  /** @param {GraphBox} box */
  const middle = (box) => {
    const rows = neighbours.get(box.id).map((id) => place.get(id));
    return rows.length > 0
      ? rows.reduce((sum, row) => sum + row, 0) / rows.length
      : place.get(box.id);
  };
  for (let round = 0; round < 4; round += 1) {
    for (const column of columns) {
      const wished = new Map(column.map((box) => [box.id, middle(box)]));
      column.sort((one, other) => wished.get(one.id) - wished.get(other.id));
      noteRows(column);
    }
  }
  const tallest = Math.max(...columns.map((column) => column.length));
  /** @type {Map<string, Spot>} */
  const spot = new Map();
  columns.forEach((column, at) => {
    const top = ((tallest - column.length) * (HEIGHT + GAP_Y)) / 2;
    for (const [row, box] of column.entries()) {
      spot.set(box.id, { x: at * (WIDTH + GAP_X), y: top + row * (HEIGHT + GAP_Y) });
    }
  });
  return {
    spot,
    width: columns.length * (WIDTH + GAP_X) - GAP_X,
    height: tallest * (HEIGHT + GAP_Y),
  };
}

/** @param {Api.ExchangeMessages} stats */
const unroutable = (stats) =>
  (stats?.drop_unroutable_details?.rate ?? 0) + (stats?.return_unroutable_details?.rate ?? 0);

/**
 * Builds a virtual host's graph: boxes for exchanges and queues, and lines for the routes between them.
 * @param {Api.ExchangeRow[]} exchanges
 * @param {Api.QueuePageBinding[]} bindings
 * @param {Api.QueuePageRow[]} queues
 */
function graph(exchanges, bindings, queues) {
  /** @type {Map<string, GraphBox>} */
  const boxes = new Map();
  /** @type {Map<string, GraphLine>} */
  const lines = new Map();
  const known = new Map(exchanges.map((exchange) => [exchange.name, exchange]));
  /** @param {string} name */
  const exchange = (name) => {
    const id = `e ${name}`;
    if (!boxes.has(id)) boxes.set(id, { id, kind: "exchange", name, of: known.get(name) });
    return id;
  };
  const shown = new Map(queues.map((queue) => [queue.name, queue]));
  /** @param {string} name */
  const queue = (name) => {
    const id = `q ${name}`;
    if (!boxes.has(id)) boxes.set(id, { id, kind: "queue", name, of: shown.get(name) });
    return id;
  };
  /**
   * @param {string} from
   * @param {string} end
   * @param {string} label
   * @param {{ rate: number, isDead?: boolean }} more
   */
  const line = (from, end, label, more) => {
    const key = `${from}\n${end}\n${more.isDead ?? false}`;
    const same = lines.get(key);
    if (same) same.labels.push(label);
    else lines.set(key, { from, to: end, labels: [label], ...more });
  };
  for (const { name } of queues) queue(name);
  for (const { source, destination, destination_type: kind, routing_key: key } of bindings) {
    if (!source || (kind === "queue" && !shown.has(destination))) continue;
    const flow =
      kind === "queue"
        ? shown.get(destination).rate_in
        : (known.get(source)?.message_stats?.publish_in_details?.rate ?? 0);
    line(exchange(source), kind === "queue" ? queue(destination) : exchange(destination), key, {
      rate: flow,
    });
  }
  for (const { name, dead_letter_exchange: target, dead_letter_routing_key: key } of queues) {
    if (target === null || target === undefined) continue;
    if (target) line(queue(name), exchange(target), key ?? "", { isDead: true, rate: 0 });
    else if (shown.has(key)) line(queue(name), queue(key), key, { isDead: true, rate: 0 });
  }
  for (const { name, arguments: given, message_stats: stats } of exchanges) {
    // Show an exchange even without bindings if messages that are published to it are unroutable.
    if (unroutable(stats) > 0) exchange(name);
    const alternate = given["alternate-exchange"];
    if (typeof alternate === "string" && boxes.has(`e ${name}`))
      line(exchange(name), exchange(alternate), "alternate", { isDead: true, rate: 0 });
  }
  return { boxes: [...boxes.values()], lines: [...lines.values()] };
}

/**
 * Shortens a name in its middle, because related names differ at their ends, as `orders.retry` and `orders.dead` do.
 * @param {string} text
 * @param {number} length
 */
function cut(text, length) {
  if (text.length <= length) return text;
  const half = Math.floor((length - 1) / 2);
  return `${text.slice(0, half)}…${text.slice(-half)}`;
}

/** @param {{ box: GraphBox, vhost: string, spot: Spot, isLit: boolean, isDim: boolean }} props */
function Box({ box, vhost, spot, isLit, isDim }) {
  const { x, y } = spot;
  const isQueue = box.kind === "queue";
  const stats = box.of?.message_stats ?? {};
  const lost = unroutable(stats);
  // The publish rate excludes dead letters, so 0 does not mean that the exchange is idle.
  const published = stats.publish_in_details?.rate ?? 0;
  const isPaused = Boolean(box.of?.paused_since);
  const note = isQueue
    ? `${short(box.of?.messages)} waiting · ${isPaused ? "paused" : `${rate(box.of?.rate_out ?? 0)} out`}`
    : box.of
      ? `${box.of.type}${published > 0 ? ` · ${rate(published)} in` : ""}`
      : "does not exist";
  const tone =
    !isQueue && (!box.of || lost > 0)
      ? "bad"
      : isQueue && box.of?.attention?.length > 0
        ? "warn"
        : "";
  return html`<a href=${to([isQueue ? "queues" : "exchanges", vhost, box.name])} class=${`box ${box.kind} ${tone} ${isLit ? "lit" : ""} ${isDim ? "dim" : ""}`}>
    <title>${isPaused ? `${box.name}: ${pauseText(box.of)}` : box.name}</title>
    <rect x=${x} y=${y} width=${WIDTH} height=${HEIGHT} rx=${isQueue ? 8 : 23} />
    <text x=${x + 16} y=${y + 20} class="title">${cut(box.name || "(default)", 22)}</text>
    <text x=${x + 16} y=${y + 36}>${note}</text>
    ${lost > 0 && html`<text x=${x + WIDTH / 2} y=${y - 4} class="lost-rate">${rate(lost)} unroutable</text>`}
  </a>`;
}

/** @param {GraphLine} line */
const keysOf = (line) => [...new Set(line.labels.filter(Boolean))];

/** @param {{ line: GraphLine, spots: Map<string, Spot>, isDim: boolean }} props */
function Line({ line, spots, isDim }) {
  const from = spots.get(line.from);
  const end = spots.get(line.to);
  const isBack = end.x <= from.x;
  const [x1, y1, x2, y2] = [
    from.x + WIDTH,
    from.y + HEIGHT / 2,
    isBack ? end.x + WIDTH : end.x - 6,
    end.y + HEIGHT / 2,
  ];
  const bend = isBack ? 70 : GAP_X / 2;
  const thickness = Math.min(9, 1.3 + Math.log10(1 + line.rate) * 2);
  return html`<g class=${`line ${line.isDead ? "dead" : ""} ${isDim ? "dim" : ""}`}>
    <path d=${`M${x1},${y1} C${x1 + bend},${y1} ${x2 + (isBack ? bend : -bend)},${y2} ${x2},${y2}`} stroke-width=${thickness}>
      <title>${keysOf(line).join(", ")}</title>
    </path>
  </g>`;
}

/**
 * A line's routing key. Labels are drawn after all lines, so that no line covers one.
 * @param {{ line: GraphLine, spots: Map<string, Spot>, isDim: boolean }} props
 */
function Label({ line, spots, isDim }) {
  const end = spots.get(line.to);
  const keys = keysOf(line);
  if (keys.length === 0 || end.x <= spots.get(line.from).x) return null;
  return html`<text class=${`line ${isDim ? "dim" : ""}`} x=${end.x - 18} y=${end.y + HEIGHT / 2 - 7}>${cut(keys[0], 14)}${keys.length > 1 && ` +${keys.length - 1}`}</text>`;
}

/**
 * A form that asks the node where a message would be routed, and highlights the result in the graph.
 * @param {object} props
 * @param {string} props.vhost
 * @param {Api.ExchangeRow[]} props.exchanges
 * @param {Signal<{ exchange: string, queues: string[] }>} props.lit
 */
function Ask({ vhost, exchanges, lit }) {
  const form = useSignal({ exchange: "", key: "", headers: "" });
  const { exchange, key, headers } = form.value;
  /** @type {Signal<Error>} */
  const error = useSignal(null);
  useEffect(() => {
    if (!exchange) {
      lit.value = null;
      return undefined;
    }
    let isCurrent = true;
    const timer = setTimeout(async () => {
      try {
        const queues = await consult(path(["warren", "exchanges", vhost, exchange, "route"]), {
          routing_key: key,
          headers: headersFrom(headers),
        });
        if (!isCurrent) return;
        lit.value = { exchange, queues: queues.map(({ queue }) => queue) };
        error.value = null;
      } catch (failure) {
        error.value = failure;
      }
    }, 150);
    return () => {
      isCurrent = false;
      clearTimeout(timer);
    };
  }, [vhost, exchange, key, headers]);
  const found = lit.value?.queues;
  return html`<form class="filters" onSubmit=${(event) => event.preventDefault()}>
    <select aria-label="Exchange of the message" value=${exchange} onChange=${(event) => (form.value = { ...form.value, exchange: event.target.value })}>
      <option value="">Where would a message go?</option>
      ${exchanges.filter(({ name, internal }) => name && !internal).map(({ name }) => html`<option key=${name} value=${name}>Published to ${name}</option>`)}
    </select>
    ${exchange && html`<input value=${key} placeholder="with this routing key" aria-label="Routing key of the message" onInput=${(event) => (form.value = { ...form.value, key: event.target.value })} />`}
    ${exchange && html`<textarea rows="1" value=${headers} placeholder="header: value" aria-label="Headers of the message, one per line" onInput=${(event) => (form.value = { ...form.value, headers: event.target.value })}></textarea>`}
    ${found && html`<b role="status" class=${found.length > 0 ? "" : "bad-text"}>${found.length > 0 ? `To ${many(found.length, "queue")}` : "Nowhere: it is unroutable"}</b>`}
    <${Failure} error=${error.value} />
  </form>`;
}

export default function Topology() {
  const vhost = oneVhost();
  const has = vhost !== undefined;
  const { search = "" } = route.value.parameters;
  const exchanges = usePoll(has ? path(["exchanges", vhost]) : null);
  const queues = usePoll(
    has
      ? path(["warren", "queues"], {
          vhost,
          search,
          count: QUEUES_MAX,
          sort: "rate_in",
          reverse: true,
          bindings: true,
        })
      : null,
  );
  /** @type {Signal<{ exchange: string, queues: string[] }>} */
  const lit = useSignal(null);
  const [all, bound, some] = [exchanges.value.data, queues.value.data?.bindings, queues.value.data];
  const drawn = useMemo(
    () => all && bound && some && graph(all, bound, some.items),
    [all, bound, some],
  );
  // The layout is recomputed only when boxes or lines come or go, not when their numbers change.
  const shape =
    drawn &&
    JSON.stringify([
      drawn.boxes.map(({ id }) => id).sort(),
      drawn.lines.map((line) => [line.from, line.to]).sort(),
    ]);
  const places = useMemo(
    () => drawn && drawn.boxes.length > 0 && arranged(drawn.boxes, drawn.lines),
    [shape],
  );
  // Boxes below the screen are added after the first paint.
  const screenPx = useMemo(() => innerHeight, []);
  const isPainted = usePainted(places);
  /** @param {GraphBox} box */
  const isDue = (box) => isPainted || places.spot.get(box.id).y < screenPx;
  /** @param {GraphBox} box */
  const isLit = (box) =>
    lit.value &&
    (box.kind === "queue" ? lit.value.queues.includes(box.name) : lit.value.exchange === box.name);
  return html`<${Page} title="Topology" above=${has && `Virtual host ${vhost}`} aside=${some && html`<span class="muted">${some.matched > QUEUES_MAX ? `The ${QUEUES_MAX} busiest of ${count(some.matched)} queues` : many(some.matched, "queue")}</span>`}>
    <div class="filters">
      <input type="search" value=${search} placeholder="Filter queues by name" aria-label="Search queues by name" onInput=${(event) => adjust({ search: event.target.value })} />
    </div>
    ${all && html`<${Ask} key=${vhost} vhost=${vhost} exchanges=${all} lit=${lit} />`}
    ${
      !drawn
        ? html`<${Awaiting} state=${exchanges.value.error ? exchanges : queues} />`
        : !places
          ? html`<${Empty}>${search ? "No queue matches." : "This virtual host has no queues yet."}<//>`
          : html`<div class="topology card" tabindex="0" role="group" aria-label="Exchanges and queues">
            <svg style=${{ "--width": `${places.width + 60}px` }} viewBox=${`-10 -20 ${places.width + 60} ${places.height + 30}`}>
              <defs><marker id="arrow" viewBox="0 0 8 8" refX="6" refY="4" markerWidth="9" markerHeight="9" markerUnits="userSpaceOnUse" orient="auto"><path d="M0,0 L8,4 L0,8 Z" /></marker></defs>
              ${drawn.lines.map((line) => html`<${Line} key=${`${line.from}\n${line.to}\n${line.isDead}`} line=${line} spots=${places.spot} isDim=${lit.value !== null} />`)}
              ${drawn.lines.map((line) => html`<${Label} line=${line} spots=${places.spot} isDim=${lit.value !== null} />`)}
              ${drawn.boxes.filter(isDue).map((box) => html`<${Box} key=${box.id} box=${box} vhost=${vhost} spot=${places.spot.get(box.id)} isLit=${isLit(box)} isDim=${lit.value && !isLit(box)} />`)}
            </svg>
          </div>
          <p class="muted">Line width shows the message rate. Dashed lines lead to dead-letter and alternate exchanges.</p>`
    }
  <//>`;
}
