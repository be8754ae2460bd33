export { Channels as default } from "./clients.js";
