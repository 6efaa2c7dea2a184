// Describes elements, and updates the page to match such descriptions.
//
// An update changes only what differs, so focus, selection and scroll positions survive it.
// Strings only ever become text nodes and attribute values, and are never parsed as HTML.

export const byId = (id) => document.getElementById(id);

// Describes an element. The attribute `key` identifies it among its siblings, `on...` sets a handler,
// and `--name` sets a CSS variable. Attributes and children that are null or false are omitted.
export function h(tag, attributes, ...children) {
  return { tag, attributes, children };
}

// The description and the identity with which each node was last rendered.
const rendered = new WeakMap();

export function render(parent, ...children) {
  const wanted = new Map();
  children.flat(Infinity).forEach((child, index) => {
    if (child == null || child === false) return;
    wanted.set(`${child.tag ?? "text"} ${child.attributes?.key ?? `#${index}`}`, child);
  });
  const kept = new Map();
  for (const node of [...parent.childNodes]) {
    const identity = rendered.get(node)?.identity;
    if (wanted.has(identity)) kept.set(identity, node);
    else node.remove();
  }
  let next = parent.firstChild;
  for (const [identity, child] of wanted) {
    const node = kept.get(identity) ?? (child.tag ? document.createElement(child.tag) : new Text());
    if (child.tag) {
      setAttributes(node, rendered.get(node)?.attributes ?? {}, child.attributes);
      render(node, child.children);
    } else if (node.data !== String(child)) {
      node.data = child;
    }
    rendered.set(node, { identity, attributes: child.attributes });
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

function setAttributes(element, before, after) {
  for (const name of Object.keys({ ...before, ...after })) {
    const value = after[name];
    if (name === "key" || value === before[name]) continue;
    if (name.startsWith("on")) element[name] = value;
    else if (name.startsWith("--")) element.style.setProperty(name, value ?? "");
    else if (value == null || value === false) element.removeAttribute(name);
    else element.setAttribute(name, value === true ? "" : value);
  }
}

// The items of a list, or a note if there are none.
export const orNote = (items, note) => (items.length > 0 ? items : h("li", { class: "empty" }, note));

// Text in which backticks enclose commands.
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", {}, part) : part));

// A word with a coloured mark. `tone` is ok, warning, critical, planned or neutral.
export const state = (tone, word) => h("span", { class: `state ${tone}` }, word);
