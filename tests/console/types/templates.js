// Rewrites htm templates as calls, because TypeScript does not look into a template's text.
//
//   html`<${Badge} tone=${tone}>new<//>`
//   createFragment(createComponent(Badge)({ "tone": (tone), children: "new" }))
//
// So the props of a component are checked, and the functions among them get the types of their
// parameters. Each expression stays on its line, so that errors point into the original file.
import htm from "htm";
import ts from "typescript";

/** Stands in for the expression with this index while htm parses a template. */
const placeholder = (index) => `«${index}»`;
const PLACEHOLDER = /«(\d+)»/g;

/** The code for a child or a prop's value: an element, or text that may have placeholders. */
function codeOf(value) {
  if (value.code) return value.code;
  if (/^«\d+»$/.test(value)) return value;
  return JSON.stringify(value).replace(PLACEHOLDER, '" + $& + "');
}

function propCode(name, value) {
  if (name.startsWith("...")) return `...${value}`;
  // Preact keeps the key to itself.
  if (name === "key") return `...withKey(${codeOf(value)})`;
  return `${JSON.stringify(name)}: ${codeOf(value)}`;
}

/** Takes the place of Preact's `h`, and returns the code for an element. */
function elementCode(type, props, ...children) {
  const fields = Object.entries(props ?? {}).map(([name, value]) => propCode(name, value));
  if (children.length === 1) fields.push(`children: ${codeOf(children[0])}`);
  if (children.length > 1) fields.push(`children: [${children.map(codeOf).join(", ")}]`);

  const create = type.startsWith("«") ? "createComponent" : "createElement";
  return { code: `${create}(${codeOf(type)})({ ${fields.join(", ")} })` };
}

const lineBreaks = (text) => text.split("\n").length - 1;

function templateCode({ template }) {
  const spans = template.templateSpans ?? [];
  const texts = [(template.head ?? template).text, ...spans.map(({ literal }) => literal.text)];
  const values = spans.map((_, index) =>
    texts[index].endsWith("...") ? { [`...${index}`]: placeholder(index) } : placeholder(index),
  );
  const roots = [htm.call(elementCode, texts, ...values) ?? []].flat();

  const code = roots
    .map(codeOf)
    .join(", ")
    .replace(PLACEHOLDER, (_, index) => {
      const { expression, literal } = spans[index];
      const before = "\n".repeat(lineBreaks(texts[index]));
      const after = "\n".repeat(lineBreaks(literal.getFullText()) - lineBreaks(literal.getText()));
      return `${before}(${withoutTemplates(expression)}${after})`;
    });
  return `createFragment(${code}${"\n".repeat(lineBreaks(texts.at(-1)))})`;
}

/** The text of a syntax node, with the comments before it, and with calls for its templates. */
function withoutTemplates(node) {
  const source = node.getSourceFile().text;
  if (ts.isTaggedTemplateExpression(node) && node.tag.getText() === "html") {
    return source.slice(node.pos, node.getStart()) + templateCode(node);
  }

  let text = "";
  let position = node.pos;
  ts.forEachChild(node, (child) => {
    text += source.slice(position, child.pos) + withoutTemplates(child);
    position = child.end;
  });
  return text + source.slice(position, node.end);
}

/** Returns the module `text` with calls in place of its templates. */
export function rewriteTemplates(name, text) {
  return withoutTemplates(ts.createSourceFile(name, text, ts.ScriptTarget.Latest, true));
}
