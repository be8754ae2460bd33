// Who is signed in. The node exchanges the password for a token, which the console's tabs share. It is not a cookie, so the
// browser never sends it for another site.
import { computed, effect, signal } from "./lib.js";

const KEY = "warren.session";

function stored() {
  try {
    const session = JSON.parse(sessionStorage.getItem(KEY));
    return session?.until > Date.now() ? session : null;
  } catch {
    return null;
  }
}

/** The current sign-in, `{ authorization, name, tags, until }`, or null if nobody is signed in. */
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

/** The headers of a request. Behind a proxy, the second one tells the node that the request comes from its own page. */
export const headersFor = (authorization) => ({ authorization, "x-warren-console": "1" });

/** Signs in; fails with a text for the user. */
export async function signIn(name, password) {
  const authorization = `Basic ${base64(`${name}:${password}`)}`;
  const answer = await fetch("api/warren/session", { method: "POST", headers: headersFor(authorization), credentials: "omit", cache: "no-store" });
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
  session.value = { authorization: `Bearer ${body.token}`, name: body.name, tags: body.tags, until: Date.now() + body.expires_in * 1000 };
}

export async function signOut() {
  const { authorization } = session.value;
  tabs.postMessage({ ends: true });
  end("");
  const options = { method: "DELETE", headers: headersFor(authorization), credentials: "omit", keepalive: true };
  const answer = await fetch("api/warren/session", options).catch(() => null);
  if (!answer?.ok && answer?.status !== 401) farewell.value = "This browser has forgotten your session, but the node did not confirm its end.";
}

/** Ends the session if the authorization that the node refused is the current one, not an earlier session's. */
export const expire = (authorization) => authorization === session.value?.authorization && end("Your session has ended. Sign in again.");

const has = (...tags) => computed(() => tags.some((tag) => session.value?.tags.includes(tag)));
export const isAdministrator = has("administrator");
export const isMonitor = has("monitoring", "administrator");
export const isPolicymaker = has("policymaker", "administrator");
