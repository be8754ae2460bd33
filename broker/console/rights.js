// What the user may do, so that no button is there that would be refused.
import { effect, signal } from "./lib.js";
import { changes, get } from "./api.js";
import { session } from "./session.js";

/** By virtual host: `{ configure, write, read }`, expressions over names. */
const rights = signal(new Map());

effect(() => {
  // After each change, because it may have been one of rights.
  changes.value;
  if (!session.value) return;
  get("warren/rights").then(
    (rows) => (rights.value = new Map(rows.map((row) => [row.vhost, row]))),
    // Without an answer there are no buttons; the next change asks again.
    () => {},
  );
});

/** Whether the user may declare anything there, whatever its name. */
export const canDeclare = (vhost) => (rights.value.get(vhost)?.configure ?? "") !== "";

/** `access` is configure, write or read. The node has the last word: its expressions are those of Perl. */
export function may(access, vhost, name) {
  const text = rights.value.get(vhost)?.[access];
  if (text === undefined) return false;
  try {
    return new RegExp(text === "" ? "^$" : text, "u").test(name);
  } catch {
    return true;
  }
}
