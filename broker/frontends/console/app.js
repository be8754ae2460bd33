// The frame around all pages: sign-in, navigation and global controls.
import { html, render, signal, useEffect, useId, useLayoutEffect, useSignal } from "./lib.js";
import { isConnected, isPaused, path, usePoll } from "./api.js";
import { setTheme, theme } from "./chart.js";
import { whenIdle } from "./idle.js";
import { isOpen, Palette } from "./palette.js";
import { adjust, chosenVhost, pageKey, RANGES, range, route, to } from "./route.js";
import {
  farewell,
  goToProvider,
  isAdministrator,
  isMonitor,
  isPolicymaker,
  returnFromProvider,
  signedIn,
  signIn,
  signOut,
} from "./sign_in.js";
import { confirmation, Empty, Failure, Notes, Page } from "./ui.js";
import { chooseVhost, isUnknown, VhostSelector } from "./vhosts.js";
import { Alarms, Overview } from "./pages/overview.js";

setTheme(theme.value);

/** @typedef {(props: { names: string[] }) => Content} PageComponent */

/**
 * @typedef {object} Place
 * @property {string} title
 * @property {PageComponent} [page]
 * @property {() => Promise<{ default: PageComponent }>} [load]
 * @property {ReadonlySignal<boolean>} [isFor]
 */

/**
 * The menu entry and the page module for each first segment of the URL.
 * @type {Record<string, Place>}
 */
const PLACES = {
  "": { title: "Overview", page: Overview },
  queues: { title: "Queues", load: () => import("./pages/queues.js") },
  "dead-letters": { title: "Dead letters", load: () => import("./pages/dead.js") },
  scheduled: { title: "Scheduled", load: () => import("./pages/scheduled.js") },
  find: { title: "Find messages", load: () => import("./pages/find.js") },
  exchanges: { title: "Exchanges", load: () => import("./pages/exchanges.js") },
  topology: { title: "Topology", load: () => import("./pages/topology.js") },
  connections: { title: "Connections", load: () => import("./pages/clients.js") },
  channels: { title: "Channels", load: () => import("./pages/channels.js") },
  consumers: { title: "Consumers", load: () => import("./pages/consumers.js") },
  mqtt: { title: "MQTT", load: () => import("./pages/mqtt.js") },
  nodes: { title: "Nodes", load: () => import("./pages/nodes.js"), isFor: isMonitor },
  audit: { title: "Audit", load: () => import("./pages/audit.js"), isFor: isMonitor },
  admin: { title: "Administration", load: () => import("./pages/admin.js"), isFor: isPolicymaker },
};

const visible = () => Object.entries(PLACES).filter(([, { isFor }]) => isFor?.value ?? true);

/**
 * The command palette's (Ctrl-K) entries besides the menu's: label, page, URL parameters, and who sees the entry.
 * @type {[string, string[], PageParameters?, ReadonlySignal<boolean>?][]}
 */
const SHORTCUTS = [
  ["New queue", ["queues"], { new: true }],
  ["New exchange", ["exchanges"], { new: true }],
  ["Retry dead letters", ["dead-letters"]],
  ["Rolling restart", ["nodes", "restart"], {}, isAdministrator],
  ["Drain a node or rebalance leaders", ["nodes"], {}, isAdministrator],
  ["Add users and set permissions", ["admin", "users"], {}, isAdministrator],
  ["Add virtual hosts and set limits", ["admin", "vhosts"], {}, isAdministrator],
  ["Set a policy", ["admin", "policies"], {}, isPolicymaker],
  ["Shovels and federation", ["admin", "bridges"], {}, isPolicymaker],
  ["Migration from RabbitMQ", ["admin", "migration"], {}, isAdministrator],
  ["Export or import definitions", ["admin", "definitions"], {}, isAdministrator],
  ["Enable feature flags", ["admin", "features"], {}, isAdministrator],
];

const destinations = () => [
  ...visible().map(([name, { title }]) => ({ kind: "page", name: title, at: name ? [name] : [] })),
  ...SHORTCUTS.filter(([, , , isFor]) => isFor?.value ?? true).map(([name, at, parameters]) => ({
    kind: "action",
    name,
    at,
    parameters,
  })),
];

/** Prefetching waits this long, so that it does not slow down the first page's requests. */
const PREFETCH_DELAY_MS = 1200;
/** @type {Signal<Record<string, PageComponent>>} */
const pages = signal({});
/** @type {Promise<unknown>} */
let styles;

/**
 * Loads a page's module, and the style sheet that all pages but the overview share.
 * @param {Place["load"]} load
 */
function withStyles(load) {
  styles ??= new Promise((resolve, reject) => {
    const link = Object.assign(document.createElement("link"), {
      rel: "stylesheet",
      href: "pages.css",
      onload: resolve,
    });
    link.onerror = (error) => {
      link.remove();
      styles = undefined;
      reject(error);
    };
    document.head.append(link);
  });
  return Promise.all([load(), styles]).then(([module]) => module);
}

/** @param {string} name */
async function loadPage(name) {
  if (!PLACES[name].load || pages.peek()[name]) return;
  const { default: loaded } = await withStyles(PLACES[name].load);
  pages.value = { ...pages.value, [name]: loaded };
}

/**
 * Loads a page's module in advance, unless the node is unreachable: browsers remember a failed import.
 * @param {string} name
 */
const prefetch = (name) => isConnected.value && loadPage(name).catch(() => {});

/** The pages that a user with the tag monitoring sees also for a virtual host without permissions. */
const MONITORED = ["", "connections", "channels", "nodes"];

/**
 * Stands in for a page that cannot show the chosen virtual host. Showing all of them instead would invite mistakes.
 * @param {{ reason: string }} props
 */
const Unavailable = ({
  reason,
}) => html`<${Page} title="Virtual host not available" above=${chosenVhost.value}>
  <${Empty}>${reason} <button type="button" onClick=${() => chooseVhost("")}>Show all virtual hosts</button><//>
<//>`;

function Place() {
  const [first = "", ...rest] = route.value.segments;
  const place = Object.hasOwn(PLACES, first) ? PLACES[first] : undefined;
  const page = place?.page ?? pages.value[first];
  /** @type {Signal<Error>} */
  const error = useSignal(null);
  useLayoutEffect(() => {
    error.value = null;
    if (place)
      loadPage(first).catch(
        () =>
          (error.value = new Error("This page could not be loaded from the node. Load it again.")),
      );
  }, [first]);
  const needsRights =
    chosenVhost.value && isMonitor.value && !isAdministrator.value && !MONITORED.includes(first);
  const rights = usePoll(needsRights ? path(["warren", "rights"]) : null, 30_000).value.data;
  if (isUnknown.value)
    return html`<${Unavailable} reason="It does not exist, or your user may not see it." />`;
  if (needsRights && rights?.every(({ vhost }) => vhost !== chosenVhost.value)) {
    return html`<${Unavailable} reason="Your user has no permissions in it, and sees only its overview, connections and channels." />`;
  }
  if (!place)
    return html`<h1>Page not found</h1><p>There is no such page. <a href=${to([])}>Go to the overview</a>.</p>`;
  if (error.value) return html`<${Failure} error=${error.value} />`;
  return page && html`<${page} key=${`${pageKey.value} ${chosenVhost.value}`} names=${rest} />`;
}

const Mark = () => html`<svg class="mark" viewBox="0 0 32 32" aria-hidden="true">
  <path d="M11.2 5.5c-2.2 0-2.9 3-2.5 6 .2 1.8.9 3.3 1.8 4.3A7 7 0 0 0 9 20.2C9 24 12.1 27 16 27s7-3 7-6.8a7 7 0 0 0-1.5-4.4c.9-1 1.6-2.5 1.8-4.3.4-3-.3-6-2.5-6-2.3 0-3.7 3.7-3.8 7.9a8 8 0 0 0-2 0c-.1-4.2-1.5-7.9-3.8-7.9Z" />
</svg>`;

function Menu() {
  const [first] = pageKey.value.split("/");
  // Most users open the queues page next. Other pages are prefetched when their link is hovered or focused.
  useEffect(() => {
    const timer = setTimeout(() => whenIdle(() => prefetch("queues")), PREFETCH_DELAY_MS);
    return () => clearTimeout(timer);
  }, []);
  return html`<nav aria-label="Pages">
    ${visible().map(
      ([name, { title }]) =>
        html`<a key=${name} href=${to(name ? [name] : [])} onPointerEnter=${() => prefetch(name)} onFocus=${() => prefetch(name)} aria-current=${name === first ? "page" : undefined}>${title}</a>`,
    )}
  </nav>`;
}

function Top() {
  const about = usePoll(path(["warren", "about"]), 60_000).value.data;
  const themes = { "": "System colours", light: "Light", dark: "Dark" };
  return html`<header class="top">
    <a class="brand" href=${to([])}><${Mark} /><span>${about?.cluster_name ?? "Warren"}${about && html` <small title="The version of the node that serves this page">Warren ${about.version}</small>`}</span></a>
    <div class="tools">
      <${VhostSelector} />
      <button type="button" class="search" onClick=${() => (isOpen.value = true)}>Go to … <kbd>Ctrl K</kbd></button>
      <select aria-label="Time range of charts" value=${range.value} onChange=${(event) => adjust({ range: event.target.value })}>
        ${Object.entries(RANGES).map(([name, [title]]) => html`<option key=${name} value=${name}>Last ${title}</option>`)}
      </select>
      <button type="button" class="quiet" aria-pressed=${isPaused.value} onClick=${() => (isPaused.value = !isPaused.value)}>
        <i class=${`live ${isPaused.value ? "paused" : ""}`}></i>${isPaused.value ? "Paused" : "Live"}
      </button>
      <select class="colours" aria-label="Colours" value=${theme.value} onChange=${(event) => setTheme(event.target.value)}>
        ${Object.entries(themes).map(([name, title]) => html`<option key=${name} value=${name}>${title}</option>`)}
      </select>
      <span class="user">${signedIn.value.name}</span>
      <button type="button" class="quiet sign-out" onClick=${signOut}>Sign out</button>
    </div>
  </header>`;
}

/** @type {Signal<RequestError>} */
const signInError = signal(null);
const isSigningIn = signal(false);

/** @param {Promise<void>} signingIn */
async function attempt(signingIn) {
  isSigningIn.value = true;
  signInError.value = null;
  await signingIn.catch((failure) => (signInError.value = failure));
  isSigningIn.value = false;
}

attempt(returnFromProvider());

function SignIn() {
  const title = useId();
  const { data: ways, error: unknown } = usePoll(path(["auth"]), 0).value;
  const isKnown = Boolean(ways ?? unknown);
  const hasPassword = !ways?.oauth_disable_basic_auth;
  const error = signInError.value;
  /** @param {EventOf<HTMLFormElement>} event */
  const submit = (event) => {
    event.preventDefault();
    const form = new FormData(event.target);
    attempt(signIn(String(form.get(path(["username"]))), String(form.get(path(["password"])))));
  };
  useLayoutEffect(() => {
    document.title = "Sign in · Warren";
    /** @type {HTMLElement} */
    const first = document.querySelector(".sign-in :is(input, button)");
    first?.focus();
  }, [isKnown]);
  if (!isKnown) return null;
  return html`<main class="sign-in">
    <form onSubmit=${submit} aria-labelledby=${title}>
      <${Mark} />
      <h1 id=${title}>Sign in to Warren</h1>
      ${farewell.value && !error && html`<p class="awaiting" role="status">${farewell.value}</p>`}
      ${ways?.oauth_enabled && html`<button type="button" class="main" disabled=${isSigningIn.value} onClick=${() => attempt(goToProvider())}>Use single sign-on</button>`}
      ${
        hasPassword &&
        html`<label>User<input id="username" name="username" defaultValue=${route.value.parameters.user} autocomplete="username" required /></label>
        <label>Password<input name="password" type="password" autocomplete="current-password" required /></label>`
      }
      <${Failure} error=${error} />
      ${error?.url && html`<a href=${error.url}>Sign out at the provider</a>`}
      ${hasPassword && html`<button class=${ways?.oauth_enabled ? "" : "main"} disabled=${isSigningIn.value}>Sign in</button>`}
    </form>
  </main>`;
}

const Confirmation = () => confirmation.value && html`<${confirmation.value} />`;

function App() {
  useEffect(() => {
    scrollTo(0, 0);
  }, [pageKey.value]);
  if (!signedIn.value) return html`<${SignIn} />`;
  return html`<a class="skip" href="#content" onClick=${(event) => {
    event.preventDefault();
    document.getElementById("content").focus();
  }}>Skip to the content</a>
    <${Top} />
    <${Menu} />
    ${
      !isConnected.value &&
      html`<p class="lost" role="alert">This node is not responding, so the data is out of date. The page reconnects automatically; any other node serves the same console.</p>`
    }
    <main id="content" tabindex="-1">
      ${isMonitor.value && html`<${Alarms} isShown=${pageKey.value !== ""} />`}
      <${Place} />
    </main>
    <${Confirmation} />
    <${Palette} pages=${destinations()} />
    <${Notes} />`;
}

render(html`<${App} />`, document.getElementById("app"));
