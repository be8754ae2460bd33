// Tables whose rows stay where they are while somebody points at them.
import { html, useRef, useSignal } from "./lib.js";
import { Empty } from "./ui.js";

const compare = (one, other) =>
  typeof one === "number" && typeof other === "number" ? one - other : String(one ?? "").localeCompare(String(other ?? ""));

/**
 * `columns`: `{ name, title, cell(row), value(row), isNumber, rank }`. Those of rank 2 and 3 are left out where there is no
 * room. With `value` a column can be sorted here; with `onSort(name, isReversed)` the node sorts, and `sort` says by what.
 */
export function Table({ caption, columns, rows, keyOf, sort, isReversed, onSort, empty = "There are none." }) {
  const own = useSignal({ sort: undefined, isReversed: false });
  const held = useRef({ isPointed: false, rows: [] });
  const by = onSort ? { sort, isReversed } : own.value;

  let shown = rows;
  if (!onSort && by.sort) {
    const column = columns.find((known) => known.name === by.sort);
    shown = rows.toSorted((one, other) => compare(column.value(one), column.value(other)) * (by.isReversed ? -1 : 1));
  }
  const order = `${by.sort} ${by.isReversed}`;
  if (held.current.isPointed && held.current.order === order) {
    // New figures, old places. What has gone stays until the pointer leaves, and can be told from the others.
    const fresh = new Map(shown.map((row) => [keyOf(row), row]));
    const known = held.current.rows.map((row) => {
      const now = fresh.get(keyOf(row));
      fresh.delete(keyOf(row));
      return now ?? { ...row, isGone: true };
    });
    shown = [...known, ...fresh.values()];
  }
  held.current = { isPointed: held.current.isPointed, order, rows: shown };

  const choose = (column) => {
    const isSame = by.sort === column.name;
    // Of numbers the highest are wanted first.
    const next = isSame ? !by.isReversed : Boolean(column.isNumber);
    held.current.order = undefined;
    if (onSort) onSort(column.name, next);
    else own.value = { sort: column.name, isReversed: next };
  };
  const point = (isPointed) => () => {
    held.current.isPointed = isPointed;
  };
  const classes = (column) => `${column.isNumber ? "number" : ""} ${column.rank ? `rank${column.rank}` : ""}`;
  if (rows.length === 0) return html`<${Empty}>${empty}<//>`;
  return html`<div class="table" tabindex="0" role="group" aria-label=${caption}>
    <table>
      <caption class="hidden">${caption}</caption>
      <thead>
        <tr>
          ${columns.map((column) => {
            const isSorted = by.sort === column.name;
            const direction = by.isReversed ? "descending" : "ascending";
            return html`<th key=${column.name} scope="col" class=${classes(column)} aria-sort=${isSorted ? direction : undefined}>
              ${(onSort ? column.isSortable !== false : column.value)
                ? html`<button type="button" onClick=${() => choose(column)}>${column.title}<i aria-hidden="true">${
                    isSorted ? (by.isReversed ? "↓" : "↑") : ""}</i></button>`
                : column.title}
            </th>`;
          })}
        </tr>
      </thead>
      <tbody onPointerEnter=${point(true)} onPointerLeave=${point(false)}>
        ${shown.map(
          (row) => html`<tr key=${keyOf(row)} class=${row.isGone ? "gone" : ""}>
            ${columns.map((column) => html`<td key=${column.name} class=${classes(column)}>${column.cell(row)}</td>`)}
          </tr>`,
        )}
      </tbody>
    </table>
  </div>`;
}
