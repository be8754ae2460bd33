// The types that several of the console's modules share.

type Signal<T> = import("@preact/signals").Signal<T>;
type ReadonlySignal<T> = { readonly value: T };
type Ref<T> = { current: T };
type VNode = import("preact").VNode;
/** Whatever a template can show. */
type Content = import("preact").ComponentChildren;
type Plot = import("uplot");
type Timer = ReturnType<typeof setTimeout>;

/** An event of an element of the type `Target`. */
type EventOf<Target = HTMLInputElement> = Event & { target: Target };
type FieldEvent = EventOf<{ value: string; type: string; checked?: boolean }>;

/** An error of a request. It has a `status` if the node has answered. */
type RequestError = Error & { status?: number; url?: string };

/** The state of a poll. `where` is the path that the data came from. */
type Polled<Data> = { data?: Data; error?: RequestError; where?: string };
type Poll<Data = unknown> = ReadonlySignal<Polled<Data>>;

type Access = "configure" | "write" | "read";

/** The parameters of a page's address. Empty ones are left out. */
type PageParameters = Record<string, string | number | boolean>;

/** The fields of `Row` whose values have the type `Value`. */
type FieldOf<Row, Value> = { [Name in keyof Row]-?: Row[Name] extends Value ? Name : never }[keyof Row] &
  string;

/** The statistics in `Row` that have a rate and samples. */
type StatisticOf<Row> = keyof {
  [Name in keyof Row as Name extends `${infer Statistic}_details` ? Statistic : never]: unknown;
} &
  string;

/** A column of a `Table`. */
interface Column<Row> {
  name: string;
  title: Content;
  cell: (row: Row) => Content;
  value?: (row: Row) => unknown;
  isNumber?: boolean;
  isSortable?: boolean;
  isDescendingFirst?: boolean;
  rank?: number;
  widthEm?: number;
}

/** A line of a `Chart`. `colour` names a CSS variable. */
interface Series {
  label: string;
  colour: string;
  values: number[];
  isFilled?: boolean;
}

/** The words after `warrenctl`, or a list of such commands. */
type Command = string[] | string[][];

type ValueOrGetter<T> = T | (() => T);

/** A change that the user has to confirm. See `ask`. */
interface Action {
  title: string;
  text?: string;
  content?: Content;
  button: string;
  isDangerous?: boolean;
  isWide?: boolean;
  typed?: ValueOrGetter<string>;
  isReady?: () => boolean;
  request: ValueOrGetter<ApiCall>;
  ctl?: ValueOrGetter<Command>;
  sendInBackground?: (request: ApiCall) => void;
  done?: string;
  afterwards?: (answer: unknown) => void;
}

/** Where messages are: in a queue, or in a delayed exchange. Without `kind` and `name`, it is a whole virtual host. */
interface MessageSource {
  vhost: string;
  kind?: "queues" | "exchanges";
  name?: string;
}

/** The messages of `source` that match the filter `where`. An empty filter selects all. */
interface MessageSelection {
  source: MessageSource;
  where: string;
}

/** A field of a `Form`. Each of `options` is a value and its text. */
interface Field<Name extends string = string> {
  name: Name;
  label: string;
  type?: string;
  hint?: string;
  options?: string[][];
  start?: string;
  isWide?: boolean;
  isRequired?: boolean;
}

/** An entry of the command palette. */
interface Destination {
  kind: string;
  name: string;
  vhost?: string;
  at?: string[];
  parameters?: PageParameters;
}

// What browsers have beyond TypeScript's library.

interface JSON {
  rawJSON(text: string): unknown;
  isRawJSON(value: unknown): boolean;
  parse(text: string, reviver: (key: string, value: unknown, context: never) => unknown): unknown;
}

// The functions that `templates.js` writes in place of a template.

declare function createFragment(...roots: unknown[]): VNode;
declare function withKey(key: unknown): Record<never, never>;
declare function createComponent<Props>(
  render: (props: Props) => Content,
): (props: Props) => VNode;
declare function createElement<Tag extends string>(
  tag: Tag,
): (attributes: Attributes<Tag>) => VNode;

type ElementOf<Tag> = Tag extends keyof HTMLElementTagNameMap ? HTMLElementTagNameMap[Tag] : Element;

interface Attributes<Tag> {
  [handler: `on${string}`]: (event: EventOf<ElementOf<Tag>> & KeyboardEvent) => unknown;
  [name: string]: unknown;
}
