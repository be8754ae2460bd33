// The page of a queue's messages.
import { html } from "../lib.js";
import { path, usePoll } from "../api.js";
import { may } from "../rights.js";
import { Link, Page, usePainted } from "../ui.js";
import { Browser } from "./browser.js";
import { pauseText } from "./pause.js";
import { Progress } from "./progress.js";
import { Publisher } from "./publish.js";

/** @type {import("./filter.js").Example[]} */
const QUEUE_EXAMPLES = [
  "Held by a worker",
  "Delivered again and again",
  "Waiting for a retry",
  "Pending a move or a discard",
  "Older than an hour",
];
/** @type {import("./filter.js").Example[]} */
const STREAM_EXAMPLES = ["Of the last five minutes", "Older than an hour"];

/** @param {{ vhost: string, name: string }} props */
export function Messages({ vhost, name }) {
  const isPainted = usePainted(true);
  const queue = usePoll(path(["queues", vhost, name])).value.data;
  /** @type {MessageSource} */
  const source = { vhost, kind: "queues", name };
  const isStream = queue?.type === "stream";
  const above = html`<${Link} at=${["queues"]}>Queues<//> in ${vhost}, <${Link} at=${["queues", vhost, name]}>${name}<//>`;
  return html`<${Page} title=${`Messages in ${name}`} above=${above}>
    ${queue?.paused_since && html`<p class="health warn name"><i></i>${pauseText(queue)}</p>`}
    <${Progress} source=${source} />
    <${Browser} source=${source} examples=${isStream ? STREAM_EXAMPLES : QUEUE_EXAMPLES} isReadOnly=${!queue || isStream} />
    ${isPainted && may("write", vhost, "amq.default") && html`<${Publisher} vhost=${vhost} routingKey=${name} />`}
  <//>`;
}
