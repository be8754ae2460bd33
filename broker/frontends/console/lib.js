// Re-exports the third-party libraries for the other modules.
import { h } from "./vendor/preact.js";
import htm from "./vendor/htm.js";

export { h, render } from "./vendor/preact.js";
export { useEffect, useId, useLayoutEffect, useMemo, useRef, useState } from "./vendor/hooks.js";
export { computed, effect, signal, useSignal } from "./vendor/signals.js";

/** Elements from a template. Values become text or attributes, never markup. */
export const html = htm.bind(h);
