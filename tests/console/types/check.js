// Checks the console's types against the API's description: check.js CONSOLE_FOLDER DESCRIPTION
//
// DESCRIPTION is the URL or the file of a node's OpenAPI document. The check works on a temporary
// copy of the console. The last line is `N passed, N failed`.
import fs from "node:fs";
import { tmpdir } from "node:os";
import { join, relative } from "node:path";
import { fileURLToPath } from "node:url";
import openapiTS, { astToString } from "openapi-typescript";
import ts from "typescript";
import { rewriteTemplates } from "./templates.js";

const HERE = fileURLToPath(new URL(".", import.meta.url));

/** The packages that have the types of the files in the console's folder `vendor`. */
const VENDORED = { preact: "preact", hooks: "preact/hooks", signals: "@preact/signals" };

/** A module with one mistake in each line that ends with `// wrong`. The check has to find them. */
const MISTAKES = "mistakes.js";

async function readDescription(place) {
  if (!/^https?:/.test(place)) return JSON.parse(fs.readFileSync(place, "utf8"));

  const response = await fetch(place, {
    headers: { authorization: `Basic ${btoa("guest:guest")}` },
  });
  if (!response.ok) throw new Error(`${place} answered with status ${response.status}`);
  return response.json();
}

/** Fills the folder `work` with the console's modules and with all declarations. */
async function prepare(work, consoleFolder, description) {
  fs.cpSync(consoleFolder, work, { recursive: true });
  fs.rmSync(join(work, "vendor"), { recursive: true });
  for (const name of ["tsconfig.json", "routes.d.ts", "console.d.ts", MISTAKES]) {
    fs.copyFileSync(join(HERE, name), join(work, name));
  }

  for (const file of ts.sys.readDirectory(work, [".js"])) {
    fs.writeFileSync(file, rewriteTemplates(file, fs.readFileSync(file, "utf8")));
  }

  fs.symlinkSync(join(HERE, "../node_modules"), join(work, "node_modules"));
  fs.mkdirSync(join(work, "vendor"));
  for (const [name, origin] of Object.entries(VENDORED)) {
    fs.writeFileSync(join(work, `vendor/${name}.d.ts`), `export * from "${origin}";`);
  }
  fs.writeFileSync(join(work, "vendor/htm.d.ts"), 'export { default } from "htm";');

  const declarations = await openapiTS(description, {
    rootTypes: true,
    rootTypesNoSchemaPrefix: true,
    rootTypesKeepCasing: true,
    // A request may leave out a field that has a default.
    defaultNonNullable: false,
  });
  const text = `${astToString(declarations)}\nexport as namespace Api;\n`;
  fs.writeFileSync(join(work, "openapi.d.ts"), text);
}

/** Whether the syntax node is the variable of a `catch`, which cannot have a type. */
function isCaught(checker, node) {
  const declaration = checker.getSymbolAtLocation(node)?.valueDeclaration;
  return declaration !== undefined && ts.isCatchClause(declaration.parent);
}

/** The syntax node that `node` reads fields of, if it reads any. */
function objectReadBy(node) {
  if (ts.isPropertyAccessExpression(node) || ts.isElementAccessExpression(node)) {
    return node.expression;
  }
  return ts.isObjectBindingPattern(node) ? node : undefined;
}

/**
 * Finds where a module reads fields of a value of the type `any`. TypeScript accepts that, also
 * with `noImplicitAny`, for the result of `JSON.parse` or the value of `signal(null)`.
 */
function untypedReads(checker, file) {
  const found = [];
  const visit = (node) => {
    const object = objectReadBy(node);
    const isUntyped = object && checker.getTypeAtLocation(object) === checker.getAnyType();
    if (isUntyped && !isCaught(checker, object)) {
      const messageText = `Fields are read from a value without a type: ${object.getText()}`;
      found.push({ file, start: node.getStart(), messageText });
    }
    ts.forEachChild(node, visit);
  };
  visit(file);
  return found;
}

/** Runs the compiler on the folder `work`, and returns its errors as `{ name, line, text }`. */
function errorsIn(work) {
  const { config } = ts.readConfigFile(join(work, "tsconfig.json"), ts.sys.readFile);
  const { fileNames, options } = ts.parseJsonConfigFileContent(config, ts.sys, work);
  const program = ts.createProgram(fileNames, options);

  const diagnostics = [...program.getOptionsDiagnostics(), ...program.getGlobalDiagnostics()];
  for (const name of fileNames) {
    const file = program.getSourceFile(name);
    diagnostics.push(
      ...program.getSyntacticDiagnostics(file),
      ...program.getSemanticDiagnostics(file),
      ...untypedReads(program.getTypeChecker(), file),
    );
  }

  return diagnostics.map(({ file, start, messageText }) => ({
    name: file ? relative(work, file.fileName) : "tsconfig.json",
    line: file ? file.getLineAndCharacterOfPosition(start).line + 1 : 1,
    text: ts.flattenDiagnosticMessageText(messageText, "\n"),
  }));
}

const describe = ({ name, line, text }) => `${name}:${line}: ${text}`;

/** Describes the mistakes that have no error, and the errors in lines that have no mistake. */
function misjudged(errors) {
  const problems = [];
  const lines = fs.readFileSync(join(HERE, MISTAKES), "utf8").split("\n");
  for (const [index, text] of lines.entries()) {
    const found = errors.filter(({ name, line }) => name === MISTAKES && line === index + 1);
    if (!text.endsWith("// wrong")) problems.push(...found.map(describe));
    else if (found.length === 0) problems.push(`${MISTAKES}:${index + 1}: This was accepted.`);
  }
  return problems;
}

const [consoleFolder, place] = process.argv.slice(2);
const work = fs.mkdtempSync(join(tmpdir(), "warren-console-types-"));
let errors;
try {
  await prepare(work, consoleFolder, await readDescription(place));
  errors = errorsIn(work);
} finally {
  fs.rmSync(work, { recursive: true });
}

const results = {
  "the console agrees with the API's description": errors
    .filter(({ name }) => name !== MISTAKES)
    .map(describe),
  "the check finds mistakes": misjudged(errors),
};
let passed = 0;
let failed = 0;
for (const [name, problems] of Object.entries(results)) {
  if (problems.length === 0) {
    passed += 1;
    console.log(`ok      types: ${name}`);
  } else {
    failed += 1;
    console.log(`FAILED  types: ${name}\n${problems.join("\n")}`);
  }
}
console.log(`${passed} passed, ${failed} failed`);
process.exitCode = failed > 0 ? 1 : 0;
