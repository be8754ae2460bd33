// Tables that keep their rows in place while the user points at them.
import { h, html, useRef, useSignal } from "./lib.js";
import { Empty, usePainted } from "./ui.js";

/** The CSS selector for a hovered or focused table. It omits `:hover` on touch screens, where it sticks after a tap. */
const IN_USE = matchMedia("(pointer: coarse)").matches
  ? ":has(:focus-visible)"
  : ":hover, :has(:focus-visible)";

const ROW_PX = 34;
/** The window's height. It is read once, because reading it can force a layout. */
const SCREEN_PX = innerHeight;

/** The last slot number assigned. A slot is the Preact key of a row's element. */
let lastSlot = 0;

function newSlot() {
  lastSlot += 1;
  return lastSlot;
}

/**
 * @param {unknown} one
 * @param {unknown} other
 */
const compare = (one, other) =>
  typeof one === "number" && typeof other === "number"
    ? one - other
    : String(one ?? "").localeCompare(String(other ?? ""));

/**
 * `columns`: `{ name, title, cell(row), value(row), isNumber, rank, widthEm }`. Those of rank 2 to 4 are left out where there
 * is no room. If all but the first have `widthEm`, the layout is fixed: it is faster, and columns do not move when metrics change.
 * With `value` a column can be sorted here; with `onSort(name, isReversed)` the node sorts, and `sort` says by what.
 * Rows keep their order under the pointer or keyboard focus, until the sort order or `query` changes.
 * `topPx` estimates where the table starts on the page. Rows below the screen are added after the first paint.
 * @template Row
 * @param {object} props
 * @param {string} props.caption
 * @param {Column<NoInfer<Row>>[]} props.columns
 * @param {Row[]} props.rows
 * @param {(row: NoInfer<Row>) => unknown} props.keyOf
 * @param {string} [props.sort]
 * @param {boolean} [props.isReversed]
 * @param {(name: string, isReversed: boolean) => void} [props.onSort]
 * @param {string} [props.query]
 * @param {number} [props.topPx]
 * @param {string} [props.empty]
 */
export function Table({
  caption,
  columns,
  rows,
  keyOf,
  sort,
  isReversed,
  onSort,
  query,
  topPx = 180,
  empty = "There are none.",
}) {
  /** @type {Signal<{ sort?: string, isReversed: boolean }>} */
  const own = useSignal({ sort: undefined, isReversed: false });
  /** @type {Ref<{ order?: string, query?: string, rows: Row[], slots: Map<unknown, number> }>} */
  const held = useRef({ rows: [], slots: new Map() });
  /** @type {Ref<HTMLElement>} */
  const body = useRef(null);
  const by = onSort ? { sort, isReversed } : own.value;

  const onScreen = Math.max(1, Math.ceil((SCREEN_PX - topPx) / ROW_PX));
  const isPainted = usePainted(rows.length > onScreen);

  let shown = rows;
  if (!onSort && by.sort) {
    const column = columns.find((known) => known.name === by.sort);
    shown = rows.toSorted(
      (one, other) => compare(column.value(one), column.value(other)) * (by.isReversed ? -1 : 1),
    );
  }
  const order = `${by.sort} ${by.isReversed} ${query}`;
  if (body.current?.matches(IN_USE) && held.current.order === order) {
    // Rows that have disappeared stay in place, marked, so that the rows below do not move.
    const fresh = new Map(shown.map((row) => [keyOf(row), row]));
    const known = held.current.rows.map((row) => {
      const now = fresh.get(keyOf(row));
      fresh.delete(keyOf(row));
      return now ?? { ...row, isGone: true };
    });
    shown = [...known, ...fresh.values()];
  }
  // A row keeps its element between polls. The results of a new query reuse the elements by position, which is much faster.
  // A link that is focused or pressed must keep its target.
  const reused =
    held.current.query === query || body.current?.matches(":focus-within, :active")
      ? null
      : [...held.current.slots.values()];
  const slots = new Map(
    shown
      .map(keyOf)
      .map((key, at) => [key, (reused ? reused[at] : held.current.slots.get(key)) ?? newSlot()]),
  );
  held.current = { order, query, slots, rows: shown };

  /** @param {Column<Row>} column */
  const choose = (column) => {
    const isSame = by.sort === column.name;
    // Numeric columns start in descending order.
    const next = isSame ? !by.isReversed : Boolean(column.isNumber || column.isDescendingFirst);
    held.current.order = undefined;
    if (onSort) onSort(column.name, next);
    else own.value = { sort: column.name, isReversed: next };
  };
  /** @param {Column<Row>} column */
  const classes = (column) =>
    `${column.isNumber ? "number" : ""} ${column.rank ? `rank${column.rank}` : ""}`;
  // Cells are the hot path, so they skip the template interpreter.
  const attributes = columns.map((column) => ({ class: classes(column) }));
  /** @param {Row & { isGone?: boolean }} row */
  const line = (row) => {
    const cells = columns.map((column, at) => h("td", attributes[at], column.cell(row)));
    return h("tr", { key: slots.get(keyOf(row)), class: row.isGone ? "gone" : undefined }, cells);
  };
  const rendered = isPainted || rows.length <= onScreen ? shown : shown.slice(0, onScreen);
  if (rows.length === 0) return html`<${Empty}>${empty}<//>`;
  return html`<div class="table" tabindex="0" role="group" aria-label=${caption}>
    <table class=${columns.at(-1).widthEm ? "fixed" : "auto"}>
      <caption class="hidden">${caption}</caption>
      <thead>
        <tr>
          ${columns.map((column) => {
            const isSorted = by.sort === column.name;
            const direction = by.isReversed ? "descending" : "ascending";
            return html`<th key=${column.name} scope="col" class=${classes(column)} style=${column.widthEm && { width: `calc(${column.widthEm} * max(1em, 0.85vw))` }} aria-sort=${isSorted ? direction : undefined}>
              ${
                (onSort ? column.isSortable !== false : column.value)
                  ? html`<button type="button" onClick=${() => choose(column)}>${column.title}<i aria-hidden="true">${
                      isSorted ? (by.isReversed ? "↓" : "↑") : ""
                    }</i></button>`
                  : column.title
              }
            </th>`;
          })}
        </tr>
      </thead>
      <tbody ref=${body}>${rendered.map(line)}</tbody>
    </table>
  </div>`;
}
