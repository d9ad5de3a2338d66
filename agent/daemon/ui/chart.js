// One time series chart, drawn by uPlot, with marks for events and a limit.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";
import { html } from "./components.js";
import { localTime, measured } from "./format.js";

const HEIGHT = 130;
const COLOURS = ["--link", "--busy", "--good"];
/** The pointer selects an event within this many pixels. */
const EVENT_REACH = 4;
const BYTE_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);

/** @typedef {{graph: Graph, samples: UsageSample[], events: ClusterEvent[], limit: number, start: number, end: number}} ChartProps */

/** @param {Graph} graph */
const fieldsOf = (graph) => /** @type {(keyof UsageSample)[]} */ (Object.keys(graph.series));

/** Returns uPlot's columns, with a null wherever samples are missing. @param {ChartProps} props @returns {uPlot.AlignedData} */
function columns({ graph, samples }) {
  const points = samples.flatMap((sample, place) => {
    const next = sample.at + 1000 * sample.seconds;
    const hasGap = samples[place + 1]?.at > next + 500 * sample.seconds;
    return /** @type {(Partial<UsageSample> & {at: number})[]} */ (hasGap ? [sample, { at: next }] : [sample]);
  });
  return [points.map(({ at }) => at), ...fieldsOf(graph).map((field) => points.map((point) => point[field] ?? null))];
}

/** Returns the samples between two gaps, which no line would show. @param {uPlot} plot @param {number} series */
function isolatedPoints(plot, series) {
  const values = [...plot.data[series]];
  /** @param {number} place */
  const has = (place) => typeof values[place] === "number";
  return [...values.keys()].filter((place) => has(place) && !has(place - 1) && !has(place + 1));
}

/** Resolves a colour of the current theme, because a canvas cannot use CSS variables. @param {uPlot} plot @param {string} name */
function colour(plot, name) {
  plot.under.style.color = `var(${name})`;
  return getComputedStyle(plot.under).color;
}

/** @param {uPlot} plot @param {ChartProps} props */
function drawMarks(plot, { events, limit, start }) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.lineWidth = devicePixelRatio;
  ctx.setLineDash([3 * devicePixelRatio, 3 * devicePixelRatio]);
  ctx.strokeStyle = colour(plot, "--full");
  ctx.beginPath();
  for (const { at } of events.filter((event) => event.at >= start)) {
    ctx.moveTo(plot.valToPos(at, "x", true), bbox.top);
    ctx.lineTo(plot.valToPos(at, "x", true), bbox.top + bbox.height);
  }
  ctx.globalAlpha = 0.5;
  ctx.stroke();
  if (limit) {
    ctx.globalAlpha = 1;
    ctx.strokeStyle = colour(plot, "--bad");
    ctx.beginPath();
    ctx.moveTo(bbox.left, plot.valToPos(limit, "y", true));
    ctx.lineTo(bbox.left + bbox.width, plot.valToPos(limit, "y", true));
    ctx.stroke();
  }
  ctx.restore();
}

/** @param {uPlot} plot @param {number[]} ticks */
function timeLabels(plot, ticks) {
  const showsDays = (plot.scales.x.max ?? 0) - (plot.scales.x.min ?? 0) > 2 * 86_400_000;
  return ticks.map((at) =>
    showsDays ? new Date(at).toDateString().slice(4, 10) : new Date(at).toTimeString().slice(0, 5),
  );
}

/** @param {{current: ChartProps}} props @param {(plot: uPlot) => void} pointed @returns {uPlot.Options} */
function options(props, pointed) {
  const { graph } = props.current;
  /** @type {uPlot.Axis} */
  const axis = {
    font: "11px system-ui, sans-serif",
    stroke: (plot) => colour(plot, "--faint"),
    grid: { width: 1, stroke: (plot) => colour(plot, "--line") },
    ticks: { show: false },
  };
  /** @type {uPlot.Series[]} */
  const series = fieldsOf(graph).map((_, place) => ({
    width: 1.5,
    stroke: (plot) => colour(plot, COLOURS[place]),
    points: { show: false, size: 4, filter: isolatedPoints, fill: (plot) => colour(plot, COLOURS[place]) },
  }));
  return {
    width: 0,
    height: HEIGHT,
    ms: 1,
    padding: [8, 14, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false }, sync: { key: "usage" } },
    scales: {
      x: { range: () => [props.current.start, props.current.end] },
      y: { range: (_plot, _min, max) => [0, 1.1 * Math.max(max ?? 0, graph.minRange, props.current.limit)] },
    },
    axes: [
      { ...axis, size: 24, space: 55, values: timeLabels },
      {
        ...axis,
        size: 66,
        space: 24,
        values: (_, ticks) => ticks.map(graph.format),
        ...(graph.isBytes && { incrs: BYTE_STEPS }),
      },
    ],
    series: [{}, ...series],
    hooks: { drawAxes: [(plot) => drawMarks(plot, props.current)], setCursor: [pointed] },
  };
}

/** The legend shows the values under the pointer, or else the latest ones. @param {ChartProps} props */
export function Chart(props) {
  const { graph, samples, events, limit, start, end } = props;
  const latestProps = useRef(props);
  latestProps.current = props;
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const plot = useRef(/** @type {uPlot | null} */ (null));
  const [pointer, setPointer] = useState(/** @type {{at: number, reachMs: number} | null} */ (null));

  useLayoutEffect(() => {
    const element = /** @type {HTMLElement} */ (box.current);
    /** @param {uPlot} own */
    const pointed = (own) => {
      const left = own.cursor.left ?? -1;
      const at = own.posToVal(left, "x");
      setPointer(left < 0 ? null : { at, reachMs: own.posToVal(left + EVENT_REACH, "x") - at });
    };
    const own = new uPlot({ ...options(latestProps, pointed), width: element.clientWidth }, columns(props), element);
    plot.current = own;
    const redraw = () => own.setSize({ width: element.clientWidth, height: HEIGHT });
    const resizes = new ResizeObserver(redraw);
    resizes.observe(element);
    const themes = new MutationObserver(redraw);
    themes.observe(document.documentElement, { attributeFilter: ["data-theme"] });
    const scheme = matchMedia("(prefers-color-scheme: dark)");
    scheme.addEventListener("change", redraw);
    return () => {
      scheme.removeEventListener("change", redraw);
      themes.disconnect();
      resizes.disconnect();
      own.destroy();
    };
  }, []);
  useLayoutEffect(() => plot.current?.setData(columns(props)), [samples, events, limit, start]);

  const at = pointer?.at ?? end;
  // A sample is written after its interval, so the latest one is up to three intervals old.
  const sample = samples.findLast((one) => one.at <= at && at < one.at + (pointer ? 1000 : 3000) * one.seconds);
  const near = pointer ? events.filter((event) => Math.abs(event.at - at) <= pointer.reachMs) : [];
  const values = fieldsOf(graph).map(
    (field, place) => html`<span class="series" style=${{ "--tone": `var(${COLOURS[place]})` }}>
      ${graph.series[field]} <b>${measured(sample?.[field], graph.format)}</b>
    </span>`,
  );
  const kinds = [...new Set(near.map(({ kind }) => kind))].join(", ");
  return html`<figure aria-label=${graph.title}>
    <figcaption class="row"><h3>${graph.title}</h3><span class="faint last">${pointer && `${localTime(at)} ${kinds}`}</span></figcaption>
    <div ref=${box} class="plot" aria-hidden="true" />
    <div class="row">${values}${limit > 0 && html`<span class="series bad">limit <b>${graph.format(limit)}</b></span>`}</div>
  </figure>`;
}
