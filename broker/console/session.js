// Who is signed in. Every request carries the user's name and password, and nothing is sent by itself: so no other site can
// act with them. They live in this tab, and in others that it hands them to; they end with the last tab, after eight hours,
// or when the user signs out.
import { computed, effect, signal } from "./lib.js";

const KEY = "warren.session";
const LASTS_MS = 8 * 3_600_000;

function stored() {
  try {
    const session = JSON.parse(sessionStorage.getItem(KEY));
    return session?.until > Date.now() ? session : null;
  } catch {
    return null;
  }
}

/** `{ authorization, name, tags, until }`, or null. */
export const session = signal(stored());
/** Why the session ended. */
export const farewell = signal("");

effect(() => {
  if (session.value) sessionStorage.setItem(KEY, JSON.stringify(session.value));
  else sessionStorage.removeItem(KEY);
});

const tabs = new BroadcastChannel(`warren.session ${location.pathname}`);
tabs.onmessage = ({ data }) => {
  if (data.asks && session.value) tabs.postMessage({ session: session.value });
  if (data.session && !session.value && data.session.until > Date.now()) session.value = data.session;
  if (data.ends) end("You have signed out in another tab.");
};
if (!session.value) tabs.postMessage({ asks: true });

function end(reason) {
  if (!session.value) return;
  farewell.value = reason;
  session.value = null;
}

let timer;
effect(() => {
  clearTimeout(timer);
  if (session.value) {
    timer = setTimeout(() => end("Your session has ended after eight hours."), session.value.until - Date.now());
  }
});

const base64 = (text) => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

/** Signs in; fails with a text for the user. */
export async function signIn(name, password) {
  const authorization = `Basic ${base64(`${name}:${password}`)}`;
  const answer = await fetch("api/whoami", { headers: { authorization }, credentials: "omit", cache: "no-store" });
  const body = await answer.json().catch(() => ({}));
  if (answer.status === 401) {
    const texts = {
      Not_Authorized: "Wrong user name or password.",
      "Not management user": `The user ${name} may not use this console: it has none of the tags management, policymaker, monitoring or administrator.`,
      "User can only log in via localhost": `The user ${name} can only sign in from the machine that the node runs on.`,
    };
    throw new Error(texts[body.reason] ?? body.reason ?? "The node refused to sign you in.");
  }
  if (!answer.ok) throw new Error(body.reason ?? `The node answered with status ${answer.status}.`);
  farewell.value = "";
  session.value = { authorization, name: body.name, tags: body.tags, until: Date.now() + LASTS_MS };
}

export function signOut() {
  tabs.postMessage({ ends: true });
  end("");
}

/** The node does not know these credentials any more. */
export const expire = () => end("Your password has changed, or the user is gone. Sign in again.");

const has = (...tags) => computed(() => tags.some((tag) => session.value?.tags.includes(tag)));
export const isAdministrator = has("administrator");
export const isMonitor = has("monitoring", "administrator");
export const isPolicymaker = has("policymaker", "administrator");
