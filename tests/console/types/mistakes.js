// Mistakes that the check has to find, so that it cannot become lax unnoticed. This module never runs.
import { apiCall, get, path, usePoll } from "./api.js";
import { html } from "./lib.js";
import { Table } from "./table.js";
import { FindingList } from "./ui.js";

const users = await get(path(["users"]));
const user = path(["users", users[0].name]);

// Paths, methods and queries.
get(path(["userz"])); // wrong
get(path(["rebalance", "queues"])); // wrong
apiCall("POST", user); // wrong
path(["users"], { sort: "name" });
path(["users"], { sorted: "name" }); // wrong

// Replies.
users[0].nmae; // wrong
users.items; // wrong
usePoll(user).value.data.tags;
usePoll(user).value.data.tag; // wrong
(await get(path(["users"], { page: 1 }))).items[0].tags;
(await get(path(["users"], { columns: "name" })))[0].tags; // wrong
JSON.parse("{}").name; // wrong

// Bodies.
const publish = path(["exchanges", "/", "amq.topic", "publish"]);
const message = { routing_key: "", payload: "", payload_encoding: /** @type {const} */ ("string") };
apiCall("PUT", user, { password: "" });
apiCall("PUT", user, { password: 1 }); // wrong
apiCall("PUT", user, { password: "", tag: [] }); // wrong
apiCall("PUT", user, { password: "", ...(user && { tag: [""] }) }); // wrong
apiCall("POST", publish, { ...message, properties: { type: "" } });
apiCall("POST", publish, { ...message, properties: { type: "", typo: "" } }); // wrong
const either = user ? { amqp10: {} } : { properties: { type: "", typo: "" } };
apiCall("POST", publish, { ...message, ...either }); // wrong
apiCall("POST", publish, { payload: "" }); // wrong

// Templates.
html`<${Table} caption="" columns=${[]} rows=${users} keyOf=${(row) => row.name} />`;
html`<${Table} caption="" columns=${[]} rows=${users} keyOf=${(row) => row.id} />`; // wrong
html`<${FindingList} findings=${users} />`; // wrong
html`<p>
  ${users.length}
  ${
    users.size // wrong
  }
</p>`;
