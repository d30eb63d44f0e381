// What the parts of the page share: numbers as text, and changes to elements that keep the focus.

export const $ = (id) => document.getElementById(id);
export const isPhone = () => matchMedia("(max-width: 600px)").matches; // as in page.css
export const count = (number) => number.toLocaleString("en");
export const counted = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;
export const percent = (part, whole) => (whole ? Math.round((100 * part) / whole) : 0);
export const sum = (numbers) => numbers.reduce((total, one) => total + (one || 0), 0);
const scaled = (value, steps) => {
  const [size, unit] = steps.findLast(([size]) => value >= size) ?? steps[0];
  return `${(value / size).toFixed(size > 1 && value / size < 100 ? 1 : 0)} ${unit}`;
};
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
export const bytes = (value) => scaled(value, UNITS.map((unit, n) => [1024 ** n, unit]));
export const time = (value) => scaled(value, [[1, "s"], [60, "min"], [3600, "h"], [86400, "d"]]);
export const latency = (seconds) => (seconds < 1 ? `${Math.round(1000 * seconds)} ms` : `${seconds.toFixed(1)} s`);

/** The children of `parent`, made to be `length` in number; those that stay keep the focus. */
export function fit(parent, length, tag, first = 0) {
  while (parent.children.length > first + length) parent.lastElementChild.remove();
  while (parent.children.length < first + length) parent.append(document.createElement(tag));
  return [...parent.children].slice(first);
}

export function put(element, text, className = "") {
  if (element.textContent !== text) element.textContent = text;
  if (element.className !== className) element.className = className;
}

export function path(d, className = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", "path");
  made.setAttribute("d", d);
  made.setAttribute("class", className);
  return made;
}
