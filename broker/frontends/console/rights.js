// The user's permissions, for hiding buttons that the node would refuse.
import { effect, signal } from "./lib.js";
import { changes, get, isConnected, path } from "./api.js";
import { pageKey } from "./route.js";
import { signedIn } from "./sign_in.js";

/**
 * The user's permissions by virtual host: `{ configure, write, read }`, each a pattern for names.
 * @type {Signal<Map<string, Api.RightsRow>>}
 */
const rights = signal(new Map());
const RELOAD_DELAY_MS = 250;
let loaded = "";

function load() {
  get(path(["warren", "rights"])).then(
    (rows) => {
      if (JSON.stringify(rows) === loaded) return;
      loaded = JSON.stringify(rows);
      rights.value = new Map(rows.map((row) => [row.vhost, row]));
    },
    // Buttons stay hidden until permissions have loaded. A failed request is retried after the next change.
    () => {},
  );
}

effect(() => {
  // Permissions may have changed elsewhere, so they are reloaded on every change, navigation and reconnect.
  pageKey.value;
  changes.value;
  isConnected.value;
  if (!signedIn.value) {
    loaded = "";
    rights.value = new Map();
    return undefined;
  }
  // Reloading the permissions is delayed, so that the page's own requests go first.
  const timer = setTimeout(load, loaded ? RELOAD_DELAY_MS : 0);
  return () => clearTimeout(timer);
});

/**
 * @param {Access} access
 * @param {string} vhost
 */
const hasAny = (access, vhost) => !["", "^$"].includes(rights.value.get(vhost)?.[access] ?? "");

/**
 * Whether the user may declare at least some names in the virtual host.
 * @param {string} vhost
 */
export const canDeclare = (vhost) => hasAny("configure", vhost);
/** @param {string} vhost */
export const canWrite = (vhost) => hasAny("write", vhost);

/**
 * Whether the user has `access` (configure, write or read). Only a hint: the node decides, with Perl's regular
 * expressions.
 * @param {Access} access
 * @param {string} vhost
 * @param {string} name
 */
export function may(access, vhost, name) {
  const text = rights.value.get(vhost)?.[access];
  if (text === undefined) return false;
  try {
    return new RegExp(text === "" ? "^$" : text, "u").test(name);
  } catch {
    return true;
  }
}
