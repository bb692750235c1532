// Lines over time, drawn anew whenever there is more to show.

import { timeTicks, valueTicks } from './axes.js';
import { draw, make } from './dom.js';

const [WIDTH, HEIGHT] = [600, 120];

/**
 * A chart of `lines`, each `{ key, title }`. `show(points, from, until)` draws points `{ at, KEY: value }` between two moments; where one lacks, the line
 * breaks off. `say` makes text of a value, and `unit` labels the axis of the values.
 */
export function chart(title, unit, lines, say) {
  const picture = draw('svg', { role: 'img', 'aria-label': `${title}: ${unit} over time` });
  const top = make('span', {});
  const values = lines.map(() => make('span', {}));
  const element = make('figure', { class: 'card pad chart' },
    make('div', { class: 'legend' }, make('b', {}, title), lines.map((line, at) => make('span', {}, make('i', { class: `c${at + 1}` }), line.title, ' ', values[at])),
      make('span', {}, top)),
    make('div', { class: 'plot' }, make('span', { class: 'unit' }, unit), picture, make('span', { class: 'time' }, 'local time')));
  let seen = { points: [], from: 0, until: 1 };

  function tell(point) {
    lines.forEach((line, at) => {
      values[at].textContent = point ? say(point[line.key]) : '';
    });
  }

  picture.addEventListener('pointermove', (event) => {
    const box = picture.getBoundingClientRect();
    const at = seen.from + (event.clientX - box.left) / box.width * (seen.until - seen.from);
    const near = seen.points.reduce((best, point) => (!best || Math.abs(point.at - at) < Math.abs(best.at - at) ? point : best), null);
    if (near) top.textContent = `at ${clock(near.at, '2-digit')}`;
    tell(near);
  });
  picture.addEventListener('pointerleave', () => show(seen.points, seen.from, seen.until, seen.gap));

  function show(points, from, until, gap = Infinity) {
    seen = { points, from, until, gap };
    const most = Math.max(0, ...points.flatMap((point) => lines.map((line) => point[line.key])));
    const ticks = valueTicks(most);
    const [x, y] = [(at) => (at - from) / (until - from), (value) => 1 - value / ticks.at(-1).value];
    const paths = lines.map((line, number) => {
      let last = -Infinity;
      const steps = points.map((point) => {
        const step = `${point.at - last > gap || last === -Infinity ? 'M' : 'L'}${(x(point.at) * WIDTH).toFixed(1)},${(y(point[line.key]) * HEIGHT).toFixed(1)}`;
        last = point.at;
        return step;
      });
      return draw('path', { class: `line c${number + 1}`, d: steps.join('') });
    });
    const levels = ticks.flatMap(({ value, label }) => {
      const at = `${y(value) * 100}%`;
      return [draw('line', { class: 'rule', x1: 0, x2: '100%', y1: at, y2: at }), draw('text', { class: 'value', x: -8, y: at }, label)];
    });
    const times = timeTicks(from, until).flatMap((time) => {
      const at = `${x(time) * 100}%`;
      return [draw('line', { class: 'rule', x1: at, x2: at, y1: 0, y2: '104%' }), draw('text', { class: 'time', x: at, y: '100%', dy: 19 }, clock(time))];
    });
    // Only the lines are stretched to the size of the chart; the labels keep their shape.
    picture.replaceChildren(...levels, ...times, draw('svg', { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none' }, paths.reverse()));
    top.textContent = `peak ${say(most)}`;
    tell(points.at(-1));
  }
  return { element, show };
}

function clock(at, second) {
  return new Date(at).toLocaleTimeString([], { hour: '2-digit', minute: '2-digit', second, hourCycle: 'h23' });
}
