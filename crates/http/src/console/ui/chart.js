// Time series, drawn by uPlot. The legend shows the newest values, or those under the pointer.
import { clock } from "../lib/format.js";
import { html, store, useEffect, useRef, useState } from "../lib/preact.js";
import uPlot from "../vendor/uplot.js";

const HEIGHT = 150;
/** A smaller range would label the axis with fractions of a message. */
const Y_RANGE_MIN = 4;
const TICK_MINUTES = [1, 2, 5, 10, 15, 30, 60];
const AXIS_FONT = "11px Inter, system-ui, sans-serif";

const darkScheme = matchMedia("(prefers-color-scheme: dark)");
const isDark = store(darkScheme.matches);
darkScheme.addEventListener("change", () => isDark.set(darkScheme.matches));

/** A canvas cannot use the style sheet's variables by itself. */
const color = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

function options({ series, formatAxis }, width, onHover) {
  const axis = { stroke: color("muted"), font: AXIS_FONT, ticks: { show: false } };
  return {
    width,
    height: HEIGHT,
    ms: 1,
    padding: [8, 12, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false }, sync: { key: "page" }, points: { size: 7 } },
    scales: { y: { range: (_, min, max) => [0, Math.max(max * 1.1, Y_RANGE_MIN)] } },
    axes: [
      {
        ...axis,
        size: 26,
        space: 48,
        incrs: TICK_MINUTES.map((minutes) => minutes * 60_000),
        grid: { show: false },
        values: (_, times) => times.map((ms) => clock(ms).slice(0, 5)),
      },
      {
        ...axis,
        size: 50,
        space: 24,
        grid: { stroke: color("line"), width: 1 },
        values: (_, values) => values.map(formatAxis),
      },
    ],
    series: [
      {},
      ...series.map((line, index) => ({
        stroke: color(line.color),
        fill: index === 0 ? `${color(line.color)}1a` : undefined,
        width: 1.5,
        // A value between two gaps has no line, so it gets a point.
        points: {
          show: false,
          size: 4,
          fill: color(line.color),
          filter: (plot, number) => isolated(plot.data[number]),
        },
      })),
    ],
    hooks: { setCursor: [(plot) => onHover(plot.cursor.idx)] },
  };
}

const isolated = (values) =>
  [...values.keys()].filter((index) => values[index] != null && values[index - 1] == null && values[index + 1] == null);

/** `times` are Unix milliseconds. A series is `{ label, color, values }`, with null for a gap. */
export function Chart({ title, times, series, format, formatAxis = format }) {
  const element = useRef();
  const plot = useRef();
  const [hovered, setHovered] = useState(null);
  const data = [times, ...series.map(({ values }) => values)];

  useEffect(() => {
    const container = element.current;
    const created = new uPlot(options({ series, formatAxis }, container.clientWidth, setHovered), data, container);
    const observer = new ResizeObserver(() => created.setSize({ width: container.clientWidth, height: HEIGHT }));
    observer.observe(container);
    plot.current = created;
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [isDark.use(), series.length]);
  useEffect(() => {
    plot.current.setData(data);
  }, [times]);

  const index = hovered != null && hovered < times.length ? hovered : null;
  const known = series[0].values.filter((value) => value != null);
  const summary =
    known.length > 0
      ? `${series[0].label} was between ${format(Math.min(...known))} and ${format(Math.max(...known))}`
      : "no data";
  return html`
    <figure class="card chart">
      <figcaption><h3>${title}</h3><span class="muted">${index === null ? "" : clock(times[index])}</span></figcaption>
      <dl class="legend">
        ${series.map((line) => html`
          <div class=${line.color}><dt>${line.label}</dt><dd>${format(line.values.at(index ?? -1))}</dd></div>`)}
      </dl>
      <div class="plot" role="img" aria-label="${title}: ${summary}">
        <div ref=${element} />
        ${known.length === 0 && html`<span class="muted">No data in this period</span>`}
      </div>
    </figure>`;
}
