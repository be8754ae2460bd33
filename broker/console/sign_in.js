// Who is signed in. The node exchanges the password for a token, which the console's tabs share. It is not a cookie, so the
// browser never sends it for another site.
import { computed, effect, signal } from "./lib.js";

const KEY = "warren.sign-in";

function stored() {
  try {
    const signedIn = JSON.parse(sessionStorage.getItem(KEY));
    return signedIn?.until > Date.now() ? signedIn : null;
  } catch {
    return null;
  }
}

/** The current sign-in, `{ authorization, name, tags, until }`, or null if nobody is signed in. */
export const signedIn = signal(stored());
/** Why the sign-in ended. */
export const farewell = signal("");

effect(() => {
  if (signedIn.value) sessionStorage.setItem(KEY, JSON.stringify(signedIn.value));
  else sessionStorage.removeItem(KEY);
});

const tabs = new BroadcastChannel(`warren.sign-in ${location.pathname}`);
tabs.onmessage = ({ data }) => {
  if (data.asks && signedIn.value) tabs.postMessage({ signedIn: signedIn.value });
  if (data.signedIn && !signedIn.value && data.signedIn.until > Date.now()) signedIn.value = data.signedIn;
  if (data.ends) end("You have signed out in another tab.");
};
if (!signedIn.value) tabs.postMessage({ asks: true });

function end(reason) {
  if (!signedIn.value) return;
  farewell.value = reason;
  signedIn.value = null;
}

let timer;
effect(() => {
  clearTimeout(timer);
  if (signedIn.value) {
    timer = setTimeout(() => end("Your session has ended after eight hours."), signedIn.value.until - Date.now());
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
  signedIn.value = { authorization: `Bearer ${body.token}`, name: body.name, tags: body.tags, until: Date.now() + body.expires_in * 1000 };
}

export async function signOut() {
  const { authorization } = signedIn.value;
  tabs.postMessage({ ends: true });
  end("");
  const options = { method: "DELETE", headers: headersFor(authorization), credentials: "omit", keepalive: true };
  const answer = await fetch("api/warren/session", options).catch(() => null);
  if (!answer?.ok && answer?.status !== 401) farewell.value = "This browser has forgotten your session, but the node did not confirm its end.";
}

/** Ends the sign-in if the authorization that the node refused is the current one, not an earlier sign-in's. */
export const expire = (authorization) => authorization === signedIn.value?.authorization && end("Your session has ended. Sign in again.");

const has = (...tags) => computed(() => tags.some((tag) => signedIn.value?.tags.includes(tag)));
export const isAdministrator = has("administrator");
export const isMonitor = has("monitoring", "administrator");
export const isPolicymaker = has("policymaker", "administrator");
