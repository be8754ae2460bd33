// The page that finds messages in all queues and delayed exchanges of a virtual host.
import { html } from "../lib.js";
import { Page } from "../ui.js";
import { oneVhost, shownVhosts } from "../vhosts.js";
import { Browser } from "./browser.js";
import { Progress } from "./progress.js";

/** @type {import("./filter.js").Example[]} */
const EXAMPLES = ["Held by a worker", "Delivered again and again", "Older than an hour"];

export default function Find() {
  const vhost = oneVhost();
  return html`<${Page} title="Find messages" above=${vhost && `Virtual host ${vhost}`}>
    <p class="muted">
      This searches the queues and delayed exchanges that you may read, but no streams. It takes no message.
      ${shownVhosts.value.length > 1 && " To search another virtual host, choose it at the top of the page."}
    </p>
    ${vhost && html`<${Progress} source=${{ vhost }} /><${Browser} source=${{ vhost }} examples=${EXAMPLES} />`}
  <//>`;
}
