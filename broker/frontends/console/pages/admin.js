// Administration: virtual hosts, users, policies, shovels and federation, definitions, migration, features.
import { html } from "../lib.js";
import { to } from "../route.js";
import { isAdministrator, isPolicymaker } from "../sign_in.js";
import { Page } from "../ui.js";
import { Bridges } from "./bridges.js";
import { Definitions, Features } from "./definitions.js";
import { Migration } from "./migration.js";
import { Policies } from "./policies.js";
import { User, Users, Vhosts } from "./users.js";

/** @type {Record<string, [title: string, view: () => Content, isFor: ReadonlySignal<boolean>]>} */
const PARTS = {
  users: ["Users", Users, isAdministrator],
  vhosts: ["Virtual hosts", Vhosts, isAdministrator],
  policies: ["Policies", Policies, isPolicymaker],
  bridges: ["Shovels and federation", Bridges, isPolicymaker],
  definitions: ["Definitions", Definitions, isAdministrator],
  migration: ["Migration", Migration, isAdministrator],
  features: ["Feature flags", Features, isAdministrator],
};

/** @param {{ names: string[] }} props */
export default function Admin({ names: [chosen, name] }) {
  const parts = Object.entries(PARTS).filter(([, [, , isFor]]) => isFor.value);
  const part = parts.some(([key]) => key === chosen) ? chosen : parts[0]?.[0];
  if (!part)
    return html`<${Page} title="Administration"><p class="empty">Your user has none of the tags policymaker and administrator.</p><//>`;
  if (part === "users" && name !== undefined) return html`<${User} name=${name} />`;
  const [title, View] = PARTS[part];
  return html`<${Page} title=${title}>
    <nav class="tabs" aria-label="Administration">
      ${parts.map(([key, [label]]) => html`<a key=${key} href=${to(["admin", key])} aria-current=${key === part ? "page" : undefined}>${label}</a>`)}
    </nav>
    <${View} />
  <//>`;
}
