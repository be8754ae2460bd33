// Who is signed in. The node exchanges the password, or an OAuth 2 provider's code, for a token, which the console's tabs
// share. It is not a cookie, so the browser never sends it for another site.
import { computed, effect, signal } from "./lib.js";

const KEY = "warren.sign-in";
/** The sign-in that this tab has begun at the provider: `{ flow, hash }`. */
const FLOW_KEY = "warren.sign-in.flow";
const RENEWAL_RETRY_MS = 5000;
const PATIENCE_MS = 30_000;
/** Browsers fire a timer at once if its delay is longer. */
const DELAY_MAX_MS = 2 ** 31 - 1;

/**
 * @typedef {object} SignIn
 * @property {string} authorization
 * @property {string} name
 * @property {string[]} tags
 * @property {number} expires
 * @property {number} until
 * @property {string} [renewal]
 */

/**
 * @typedef {object} TabMessage
 * @property {boolean} [asks]
 * @property {SignIn} [signedIn]
 * @property {SignIn} [renewed]
 * @property {string} [replaces]
 * @property {boolean} [ends]
 */

function stored() {
  try {
    /** @type {SignIn} */
    const signedIn = JSON.parse(sessionStorage.getItem(KEY));
    return signedIn?.until > Date.now() ? signedIn : null;
  } catch {
    return null;
  }
}

/**
 * The current sign-in, `{ authorization, name, tags, expires, until, renewal }`, or null if nobody is signed in. The token is
 * valid until `expires`, and can be renewed if `until` is later.
 */
export const signedIn = signal(stored());
/** Why the sign-in ended. */
export const farewell = signal("");

effect(() => {
  if (signedIn.value) sessionStorage.setItem(KEY, JSON.stringify(signedIn.value));
  else sessionStorage.removeItem(KEY);
});

const tabs = new BroadcastChannel(`warren.sign-in ${location.pathname}`);
/** @param {MessageEvent<TabMessage>} message */
tabs.onmessage = ({ data }) => {
  if (data.asks && signedIn.value) tabs.postMessage({ signedIn: signedIn.value });
  if (data.signedIn && !signedIn.value && data.signedIn.until > Date.now())
    signedIn.value = data.signedIn;
  if (data.renewed && data.replaces === signedIn.value?.authorization)
    signedIn.value = data.renewed;
  if (data.ends) end("You have signed out in another tab.");
};
if (!signedIn.value) tabs.postMessage({ asks: true });

/** @param {string} reason */
function end(reason) {
  if (!signedIn.value) return;
  farewell.value = reason;
  signedIn.value = null;
}

/** @param {SignIn} current */
const isRenewable = (current) => current?.expires < current?.until;

effect(() => {
  const current = signedIn.value;
  if (!current) return undefined;
  /**
   * @param {number} delayMs
   * @param {() => void} work
   */
  const after = (delayMs, work) => setTimeout(work, Math.min(delayMs, DELAY_MAX_MS));
  const timers = [after(current.until - Date.now(), () => expire(current.authorization))];
  const attempt = () => {
    timers[1] = after(RENEWAL_RETRY_MS, attempt);
    renew();
  };
  // A refresh token may be good for one use. The delay is random, so that one tab renews for all.
  if (isRenewable(current))
    timers[1] = after(
      Math.max(current.expires - Date.now(), 1000) * (0.4 + 0.3 * Math.random()),
      attempt,
    );
  return () => timers.forEach(clearTimeout);
});

/** @param {string} text */
const base64 = (text) => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

/**
 * The headers of a request. Behind a proxy, the second one tells the node that the request comes from its own page.
 * @param {string} authorization
 */
export const headersFor = (authorization) => ({ authorization, "x-warren-console": "1" });

/**
 * One step of signing in or out. Fails with a text for the user, the `status`, and perhaps a `url` for signing out.
 * @template {Method} M
 * @template {string} Where
 * @template [Body=never]
 * @param {M} method
 * @param {Where & (`/warren/${Where}` extends RouteWith<M> ? unknown : never)} where
 * @param {object} details
 * @param {string} [details.authorization]
 * @param {CheckedBody<Body, M, `/warren/${Where}`>} [details.body]
 * @param {string} [details.name]
 * @returns {Promise<Reply<M, `/warren/${Where}`>>}
 */
async function step(method, where, { authorization = "", body, name }) {
  /** @type {RequestInit} */
  const options = {
    method,
    headers: headersFor(authorization),
    body: JSON.stringify(body),
    credentials: "omit",
    cache: "no-store",
  };
  const answer = await fetch(`api/warren/${where}`, {
    ...options,
    keepalive: method === "DELETE",
    signal: AbortSignal.timeout(PATIENCE_MS),
  }).catch(/** @returns {Response} */ () => null);
  if (!answer) throw new Error("The node cannot be reached.");
  /** @type {Reply<M, `/warren/${Where}`> & Partial<Api.SignInRefusal>} */
  const said = await answer.json().catch(() => ({}));
  if (answer.ok) return said;
  const who = (said.name ?? name) ? `The user ${said.name ?? name}` : "This user";
  /** @type {Record<string, string>} */
  const texts = {
    Not_Authorized: name
      ? "Wrong user name or password."
      : "The node does not accept the provider's token. The node's log says why.",
    "Not management user": `${who} may not use this console: it has none of the tags management, policymaker, monitoring or administrator.`,
    "User can only log in via localhost": `${who} can only sign in from the machine that the node runs on.`,
  };
  throw Object.assign(
    new Error(
      texts[said.reason] ?? said.reason ?? `The node answered with status ${answer.status}.`,
    ),
    { status: answer.status, url: said.url },
  );
}

/** @param {Api.PasswordSession & Partial<Api.OAuthSession>} session */
function accept({ token, name, tags, renewal, expires_in, renewable_for }) {
  const now = Date.now();
  farewell.value = "";
  signedIn.value = {
    authorization: `Bearer ${token}`,
    name,
    tags,
    renewal,
    expires: now + expires_in * 1000,
    until: now + (renewable_for ?? expires_in) * 1000,
  };
}

/**
 * @param {string} name
 * @param {string} password
 */
export const signIn = (name, password) =>
  step("POST", "session", { authorization: `Basic ${base64(`${name}:${password}`)}`, name }).then(
    accept,
  );

/** Leaves for the provider's page, which sends the browser back with a code. */
export async function goToProvider() {
  const { url, flow } = await step("POST", "oauth/start", {
    body: { console_url: new URL(".", location.href).href },
  });
  sessionStorage.setItem(FLOW_KEY, JSON.stringify({ flow, hash: location.hash }));
  location.assign(url);
}

/** Finishes the sign-in if the browser has just come back from the provider. */
export async function returnFromProvider() {
  const { state, code, error, error_description } = Object.fromEntries(
    new URLSearchParams(location.search),
  );
  if (!state) return;
  /** @type {{ flow: string, hash: string }} */
  const begun = JSON.parse(sessionStorage.getItem(FLOW_KEY));
  sessionStorage.removeItem(FLOW_KEY);
  history.replaceState(null, "", location.pathname + (begun?.hash ?? ""));
  dispatchEvent(new Event("hashchange"));
  // Anybody can make a link with an error's text, so it is shown only in a tab that expects an answer.
  if (error && begun)
    throw new Error(`The provider has not signed you in: ${error_description ?? error}`);
  accept(await step("POST", "oauth/finish", { body: { flow: begun?.flow, state, code } }));
}

/** @type {Promise<void>} */
let renewing = null;

function renew() {
  const { authorization, renewal, expires } = signedIn.peek();
  /** @param {Api.OAuthSession} said */
  const onRenewed = (said) => {
    if (authorization !== signedIn.value?.authorization) return;
    accept(said);
    tabs.postMessage({ renewed: signedIn.value, replaces: authorization });
  };
  // After a refusal the token lasts until it expires. Meanwhile a tab that was quicker may send the next one.
  /** @param {RequestError} error */
  const onFailure = ({ status }) => {
    if (status === 401 && authorization === signedIn.value?.authorization)
      signedIn.value = { ...signedIn.value, until: expires };
  };
  renewing ??= step("POST", "oauth/renew", { body: { renewal } })
    .then(onRenewed, onFailure)
    .finally(() => (renewing = null));
  return renewing;
}

/** The renewal that a request has to wait for, if the token has expired while the computer slept. */
export const overdueRenewal = () =>
  isRenewable(signedIn.peek()) && signedIn.peek().expires <= Date.now() && renew();

export async function signOut() {
  const { authorization, renewal } = signedIn.value;
  tabs.postMessage({ ends: true });
  end("");
  try {
    const { url } = await step("DELETE", "session", { authorization, body: { renewal } });
    if (url) location.assign(url);
  } catch (error) {
    if (error.status !== 401)
      farewell.value =
        "This browser has forgotten your session, but the node did not confirm its end.";
  }
}

/**
 * Ends the sign-in if the authorization that the node refused is the current one, not an earlier sign-in's.
 * @param {string} authorization
 */
export const expire = (authorization) =>
  authorization === signedIn.value?.authorization && end("Your session has ended. Sign in again.");

/** @param {...string} tags */
const has = (...tags) => computed(() => tags.some((tag) => signedIn.value?.tags.includes(tag)));
export const isAdministrator = has("administrator");
export const isMonitor = has("monitoring", "administrator");
export const isPolicymaker = has("policymaker", "administrator");
