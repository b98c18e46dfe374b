// Describes elements, and makes the document match the description.
//
// This is the only module that creates nodes. A string always becomes a text node, so data cannot become markup. Nodes
// are updated in place, so the focus, the selection and the scroll position survive a change.

/** @typedef {View | string | number | boolean | null | undefined | Child[]} Child */
/** @typedef {Record<string, string | number | undefined>} Style */
/** @typedef {{ key?: string | number, class?: unknown, value?: string, style?: Style, [name: string]: unknown }} Props */

export class View {
  /**
   * @param {string} selector
   * @param {Props} props
   * @param {(View | string)[]} children
   */
  constructor(selector, props, children) {
    const [tag, ...classes] = selector.split(".");
    this.tag = tag;
    this.classes = classes;
    this.props = props;
    this.children = children;
    // A node is reused for a view with the same identity.
    this.identity = props.key === undefined ? selector : `${this.tag} ${props.key}`;
  }
}

/**
 * The view that each element shows.
 * @type {WeakMap<Node, View>}
 */
const viewOf = new WeakMap();

/** @param {unknown} value */
const isAbsent = (value) => value === undefined || value === null || value === false;

/**
 * Describes an element: `h("a.button", { href }, "Open")`. The properties are optional.
 *
 * - Properties are attributes, except `key`, `value`, `style` (an object) and handlers such as `onclick`.
 * - Children can be nested arrays. `undefined`, `null`, `false` and "" are left out.
 * @param {string} selector
 * @param {...(Props | Child)} rest
 */
export function h(selector, ...rest) {
  const props = rest[0]?.constructor === Object ? /** @type {Props} */ (rest.shift()) : {};
  const children = /** @type {unknown[]} */ (rest).flat(Infinity).filter((child) => !isAbsent(child) && child !== "");
  return new View(
    selector,
    props,
    children.map((child) => (child instanceof View ? child : String(child))),
  );
}

/**
 * Returns the value of the control in which an event has occurred.
 * @param {Event} event
 */
export const valueOf = ({ target }) => /** @type {HTMLInputElement | HTMLSelectElement} */ (target).value;

/**
 * Gives the focus back to an element. If it is gone, the keyboard continues at the heading of the page.
 * @param {Element | null} element
 */
export function restoreFocus(element) {
  const target = element?.isConnected ? element : document.querySelector("h1");
  if (target instanceof HTMLElement) target.focus({ preventScroll: true });
}

/**
 * Makes the children of `parent` match `views`.
 * @param {Element} parent
 * @param {(View | string)[]} views
 */
export function patch(parent, views) {
  const unused = Map.groupBy([...parent.childNodes].reverse(), (node) => viewOf.get(node)?.identity);
  const nodes = views.map((view) =>
    view instanceof View
      ? update(/** @type {HTMLElement | undefined} */ (unused.get(view.identity)?.pop()), view)
      : updateText(/** @type {Text | undefined} */ (unused.get(undefined)?.pop()), view),
  );
  for (const left of unused.values()) left.forEach((node) => node.remove());
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * @param {Text | undefined} node
 * @param {string} text
 */
function updateText(node, text) {
  node ??= document.createTextNode("");
  if (node.data !== text) node.data = text;
  return node;
}

/**
 * @param {HTMLElement | undefined} node
 * @param {View} view
 */
function update(node, view) {
  node ??= document.createElement(view.tag);
  const before = viewOf.get(node)?.props ?? {};
  viewOf.set(node, view);
  // A select needs its options before its value.
  patch(node, view.children);
  const classes = [...view.classes, view.props.class].filter(Boolean).join(" ");
  if (node.className !== classes) node.className = classes;
  for (const name of Object.keys({ ...before, ...view.props })) {
    if (view.props[name] !== before[name]) setProperty(node, name, view.props, before);
  }
  return node;
}

/**
 * @param {HTMLElement} node
 * @param {string} name
 * @param {Props} props
 * @param {Props} before
 */
function setProperty(node, name, props, before) {
  const value = props[name];
  if (name === "key" || name === "class") return;
  if (name.startsWith("on")) Object.assign(node, { [name]: value });
  else if (name === "value") setValue(/** @type {HTMLInputElement} */ (node), props.value ?? "");
  else if (name === "style") setStyle(node, props.style ?? {}, before.style ?? {});
  else if (isAbsent(value)) node.removeAttribute(name);
  else node.setAttribute(name, String(value));
}

/**
 * Assigning the same value would disturb the input of a date.
 * @param {HTMLInputElement} node
 * @param {string} value
 */
function setValue(node, value) {
  if (node.value !== value) node.value = value;
}

/**
 * The Content-Security-Policy forbids the attribute `style`, but allows this.
 * @param {HTMLElement} node
 * @param {Style} style
 * @param {Style} before
 */
function setStyle(node, style, before) {
  for (const name of Object.keys({ ...before, ...style })) {
    if (style[name] !== before[name]) node.style.setProperty(name, String(style[name] ?? ""));
  }
}
