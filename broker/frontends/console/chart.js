// Time-series charts. All charts share the same time range and cursor.
import { h, html, signal, useEffect, useLayoutEffect, useRef } from "./lib.js";
import { bytes, rate } from "./format.js";
import { whenIdle } from "./idle.js";

/**
 * The time under the pointer, in seconds since 1970; null if the pointer is on no chart.
 * @type {Signal<number>}
 */
export const pointed = signal(null);
/**
 * The cluster events to mark on all charts: `{ at, kind, text }`, with `at` in milliseconds.
 * @type {Signal<Api.EventRow[]>}
 */
export const events = signal([]);
/** The kinds of events that are marked on charts. */
const MARKED = new Set([
  "node_down",
  "node_up",
  "alarm",
  "alarm_end",
  "sick_disk",
  "sick_disk_end",
  "leader",
  "drain",
  "revive",
  "policy",
  "consumers_lost",
]);
/**
 * Which kinds of events are bad news.
 * @param {string} kind
 */
export const toneOf = (kind) =>
  ({
    node_down: "bad",
    alarm: "bad",
    sick_disk: "bad",
    sick_disk_end: "good",
    node_up: "good",
    alarm_end: "good",
    revive: "good",
    drain: "warn",
    redundancy: "warn",
    redundancy_end: "good",
    consumers_lost: "warn",
  })[kind] ?? "";

const dark = matchMedia("(prefers-color-scheme: dark)");
export const theme = signal(localStorage.getItem("warren.theme") ?? "");
/** @type {Set<Plot>} */
const charts = new Set();
/**
 * Resolved colours by name. Resolving one forces a style recalculation.
 * @type {Map<string, string[]>}
 */
const colours = new Map();
function redraw() {
  colours.clear();
  for (const chart of charts) chart.redraw(false);
}
dark.addEventListener("change", redraw);

/** @param {string} name */
export function setTheme(name) {
  theme.value = name;
  if (name) localStorage.setItem("warren.theme", name);
  else localStorage.removeItem("warren.theme");
  document.documentElement.dataset.theme = name;
  redraw();
}

/**
 * Resolves a CSS colour variable to a value that a canvas accepts.
 * @param {string} name
 * @param {number} [alpha]
 */
function colour(name, alpha = 1) {
  if (!colours.has(name)) {
    const probe = document.getElementById("probe");
    probe.style.color = `var(--${name})`;
    colours.set(name, getComputedStyle(probe).color.match(/[\d.]+/g));
  }
  const [red, green, blue] = colours.get(name);
  return `rgba(${red}, ${green}, ${blue}, ${alpha})`;
}

const clock = new Intl.DateTimeFormat(undefined, {
  hour: "2-digit",
  minute: "2-digit",
  hourCycle: "h23",
});
const seconds = new Intl.DateTimeFormat(undefined, {
  hour: "2-digit",
  minute: "2-digit",
  second: "2-digit",
  hourCycle: "h23",
});

/** @param {Plot} chart */
function drawEvents(chart) {
  const { ctx, bbox } = chart;
  const ratio = devicePixelRatio || 1;
  ctx.save();
  for (const event of events.value) {
    const at = event.at / 1000;
    if (!MARKED.has(event.kind) || at < chart.scales.x.min || at > chart.scales.x.max) continue;
    const x = Math.round(chart.valToPos(at, "x", true));
    ctx.strokeStyle = colour(toneOf(event.kind) || "muted", 0.7);
    ctx.fillStyle = ctx.strokeStyle;
    ctx.lineWidth = ratio;
    ctx.setLineDash([3 * ratio, 3 * ratio]);
    ctx.beginPath();
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    ctx.stroke();
    ctx.setLineDash([]);
    ctx.beginPath();
    ctx.arc(x, bbox.top + 3 * ratio, 3 * ratio, 0, 7);
    ctx.fill();
  }
  ctx.restore();
}

const AXIS_FONT = "11px Inter, system-ui, sans-serif";
/** Charts are taller on wide screens. */
const TALL = Math.min(300, Math.max(190, Math.round(innerWidth / 9)));
/** Steps of an axis for sizes: powers of two. */
const SIZES = [0, 1, 2, 3, 4].flatMap((power) =>
  [1, 2, 4, 8, 16, 32, 64, 128, 256, 512].map((part) => part * 1024 ** power),
);
const COUNTS = Array.from({ length: 13 }, (_, power) =>
  [1, 2, 5].map((part) => part * 10 ** power),
).flat();

/**
 * @param {number} width
 * @param {Series[]} series
 * @param {(value: number) => string} format
 * @param {number} height
 * @returns {import("uplot").Options}
 */
function options(width, series, format, height) {
  const axis = {
    font: AXIS_FONT,
    stroke: () => colour("muted"),
    grid: { stroke: () => colour("line"), width: 1 },
    ticks: { show: false },
  };
  return {
    width,
    height,
    padding: [8, 18, 0, 0],
    legend: { show: false },
    cursor: { sync: { key: "all" }, drag: { x: false, y: false }, points: { size: 7 } },
    scales: { y: { range: (_, __, max) => [0, max > 0 ? max * 1.1 : 1] } },
    axes: [
      {
        ...axis,
        size: 28,
        space: (plot) => (plot.width < 400 ? 40 : 70),
        values: (_, splits) =>
          splits.map((at) => (splits[1] - splits[0] < 60 ? seconds : clock).format(at * 1000)),
      },
      {
        ...axis,
        size: format === bytes ? 64 : 52,
        space: 30,
        ...(format === bytes && { incrs: SIZES }),
        ...(format !== bytes && format !== rate && { incrs: COUNTS }),
        values: (_, splits) => splits.map((value) => format(value)),
      },
    ],
    series: [
      {},
      ...series.map(({ colour: name, isFilled }) => ({
        stroke: () => colour(name),
        fill: isFilled ? () => colour(name, 0.13) : undefined,
        width: 1.75,
        points: { show: false },
      })),
    ],
    hooks: {
      setCursor: [
        (chart) => {
          const at = chart.cursor.idx;
          pointed.value =
            at === null || at === undefined || chart.cursor.left < 0 ? null : chart.data[0][at];
        },
      ],
      draw: [drawEvents],
    },
  };
}

/**
 * A chart over time. `series`: `{ label, colour, values, isFilled }`, where `colour` names a CSS variable; `times` are
 * in seconds; `isPart` is set if the chart is under another section's heading. A value that is null leaves a gap.
 * @param {object} props
 * @param {string} props.title
 * @param {number[]} props.times
 * @param {Series[]} props.series
 * @param {(value: number) => string} props.format
 * @param {number} [props.height]
 * @param {boolean} [props.isPart]
 */
export function Chart({ title, times, series, format, height = TALL, isPart = false }) {
  /** @type {Ref<HTMLElement>} */
  const element = useRef(null);
  /** @type {Ref<Plot>} */
  const chart = useRef(null);
  const shape = series.map(({ label }) => label).join("|");
  /** @type {Ref<[number[], ...number[][]]>} */
  const data = useRef(null);
  data.current = [times, ...series.map(({ values }) => values)];
  useLayoutEffect(() => {
    /** @type {number} */
    let width;
    let isRemoved = false;
    const draw = () => {
      if (isRemoved) return;
      if (!chart.current) {
        chart.current = new uPlot(
          options(width, series, format, height),
          data.current,
          element.current,
        );
        charts.add(chart.current);
      } else if (chart.current.width !== width) {
        chart.current.setSize({ width, height });
      }
    };
    // The page is painted first, with the chart's space reserved. The observer gives the width without forcing a layout.
    const observer = new ResizeObserver(([{ contentRect }]) => {
      width = Math.max(Math.floor(contentRect.width), 100);
      if (chart.current) draw();
      else whenIdle(draw);
    });
    observer.observe(element.current);
    return () => {
      isRemoved = true;
      observer.disconnect();
      charts.delete(chart.current);
      chart.current?.destroy();
      chart.current = undefined;
    };
  }, [shape, height]);
  useEffect(() => {
    chart.current?.setData(data.current);
  }, [times, events.value]);
  const found = pointed.value === null ? -1 : times.findLastIndex((at) => at <= pointed.value);
  const place = found < 0 ? times.length - 1 : found;
  /** @param {number[]} values */
  const shown = (values) => (values[place] === null ? "–" : format(values[place] ?? 0));
  const now = series.map(({ label, values }) => `${label} ${shown(values)}`).join(", ");
  return html`<figure class="chart">
    <figcaption>
      ${isPart ? html`<h3>${title}</h3>` : html`<h2>${title}</h2>`}
      ${
        series.length === 1
          ? html`<b class="number">${shown(series[0].values)}</b>`
          : html`<ul>
        ${series.map(
          ({ label, colour: name, values }) => html`<li key=${label}>
            <i style=${{ background: `var(--${name})` }}></i>${label} <b>${shown(values)}</b>
          </li>`,
        )}
      </ul>`
      }
    </figcaption>
    <div ref=${element} style=${{ height: `${height}px` }} role="img" aria-label=${`${title}: ${now}`}></div>
  </figure>`;
}

/**
 * A sparkline: a small line chart without axes. It begins after the values that are null.
 * @param {{ values?: number[] }} props
 */
export function Spark({ values }) {
  if (!values?.length) return null;
  const max = Math.max(...values, 1);
  const step = 72 / Math.max(values.length - 1, 1);
  let points = "";
  values.forEach((value, place) => {
    const isFlat = value === values[place - 1] && value === values[place + 1];
    if (isFlat || value === null) return;
    points += `${(place * step).toFixed(1)},${(17 - (value / max) * 15).toFixed(1)} `;
  });
  return h("svg", { class: "spark", "aria-hidden": "true" }, h("polyline", { points }));
}

/**
 * A statistic's samples, the oldest first. Those from before its history has begun are null.
 * @param {unknown} object
 * @param {string} name
 */
const samplesOf = (object, name) => {
  const statistics = /** @type {Record<string, Api.StatisticDetails>} */ (object);
  const details = statistics?.[`${name}_details`];
  const knownSince = details?.known_since ?? 0;
  return (details?.samples ?? []).toReversed().map(({ timestamp, sample }) => ({
    timestamp,
    sample: timestamp < knownSince ? null : sample,
  }));
};

/**
 * Chart series from the gauges of an API object. Each of `names` is `[key, label, colour, isFilled]`.
 * @template Row
 * @param {Row} object
 * @param {[StatisticOf<Row>, string, string, boolean?][]} names
 */
export function gauges(object, names) {
  const times = samplesOf(object, names[0][0]).map(({ timestamp }) => timestamp / 1000);
  const series = names.map(([key, label, name, isFilled]) => ({
    label,
    colour: name,
    isFilled,
    values: samplesOf(object, key).map(({ sample }) => sample),
  }));
  return { times, series };
}

/**
 * Chart series from the counters of an API object, converted to rates per second. Arguments as for `gauges`.
 * @template Row
 * @param {Row} object
 * @param {[StatisticOf<Row>, string, string, boolean?][]} names
 */
export function rates(object, names) {
  const counted = gauges(object, names);
  /** @param {number[]} values */
  const change = (values) =>
    values.slice(1).map((value, place) => {
      const before = values[place];
      if (before === null) return null;
      return Math.max(0, value - before) / (counted.times[place + 1] - counted.times[place]);
    });
  return {
    times: counted.times.slice(1),
    series: counted.series.map((series) => ({ ...series, values: change(series.values) })),
  };
}
