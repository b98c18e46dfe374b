// Describes elements, and makes the document match the description.
//
// This is the only module that creates nodes. A string always becomes a text node, so data cannot become markup. Nodes
// are updated in place, so the focus, the selection and the scroll position survive a change.

class View {
  constructor(selector, props, children) {
    [this.tag, ...this.classes] = selector.split(".");
    this.props = props;
    this.children = children;
    // A node is reused for a view with the same identity.
    this.identity = props.key === undefined ? selector : `${this.tag} ${props.key}`;
  }
}

const isAbsent = (value) => value === undefined || value === null || value === false;

/**
 * Describes an element: `h("a.button", { href }, "Open")`. The properties are optional.
 *
 * - Properties are attributes, except `key`, `value`, `style` (an object) and handlers such as `onclick`.
 * - Children can be nested arrays. `undefined`, `null`, `false` and "" are left out.
 */
export function h(selector, ...rest) {
  const props = rest[0]?.constructor === Object ? rest.shift() : {};
  const children = rest.flat(Infinity).filter((child) => !isAbsent(child) && child !== "");
  return new View(selector, props, children);
}

/** Makes the children of `parent` match `views`. */
export function patch(parent, views) {
  const unused = Map.groupBy([...parent.childNodes].reverse(), (node) => node.view?.identity);
  const nodes = views.map((view) => update(unused.get(view.identity)?.pop(), view));
  for (const left of unused.values()) left.forEach((node) => node.remove());
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function update(node, view) {
  if (!(view instanceof View)) {
    node ??= document.createTextNode("");
    if (node.data !== String(view)) node.data = view;
    return node;
  }
  node ??= document.createElement(view.tag);
  const before = node.view?.props ?? {};
  node.view = view;
  // A select needs its options before its value.
  patch(node, view.children);
  const classes = [...view.classes, view.props.class].filter(Boolean).join(" ");
  if (node.className !== classes) node.className = classes;
  for (const name of Object.keys({ ...before, ...view.props })) {
    if (view.props[name] !== before[name]) setProperty(node, name, view.props[name], before[name]);
  }
  return node;
}

function setProperty(node, name, value, before) {
  if (name === "key" || name === "class") return;
  if (name.startsWith("on")) node[name] = value;
  else if (name === "value") setValue(node, value ?? "");
  else if (name === "style") setStyle(node, value ?? {}, before ?? {});
  else if (isAbsent(value)) node.removeAttribute(name);
  else node.setAttribute(name, value);
}

/** Assigning the same value would disturb the input of a date. */
function setValue(node, value) {
  if (node.value !== value) node.value = value;
}

/** The Content-Security-Policy forbids the attribute `style`, but allows this. */
function setStyle(node, style, before) {
  for (const name of Object.keys({ ...before, ...style })) {
    if (style[name] !== before[name]) node.style.setProperty(name, style[name] ?? "");
  }
}
