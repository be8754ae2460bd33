// Derives the types of a request and its reply from the route. The namespace `Api` is generated from
// the node's OpenAPI document, and has a type for each schema.

type Route = keyof Api.paths;
type Method = "GET" | "PUT" | "POST" | "DELETE";

/** A path below `api/`. Its fields exist only as types: they remember its route and its query. */
type Path<R = string, Query = unknown> = string & { route: R; query: Query };

/** A request to send or to show as a command. `reply` exists only as a type. */
type ApiCall<R = unknown> = [method: Method, where: string, body?: unknown] & { reply?: R };

type Split<Text, Separator extends string> = Text extends `${infer First}${Separator}${infer Rest}`
  ? [First, ...Split<Rest, Separator>]
  : [Text];

type WithAnyNames<Segments> = {
  [At in keyof Segments]: Segments[At] extends `{${string}}` ? string : Segments[At];
};

/** The segments of each route: `/users/{user}` has `["users", string]`. */
type Patterns = { [R in Route]: R extends `/${infer Rest}` ? WithAnyNames<Split<Rest, "/">> : never };

/** Turns `["a" | "b", "c"]` into `["a", "c"] | ["b", "c"]`. */
type Alternatives<Segments> = Segments extends readonly [infer First, ...infer Rest]
  ? First extends unknown
    ? [First, ...Alternatives<Rest>]
    : never
  : Segments;

type Matching<Segments> = { [R in Route]: Segments extends Patterns[R] ? R : never }[Route];

type MatchingEach<Segments> = Segments extends unknown
  ? [Matching<Segments>] extends [never]
    ? "a path that the API lacks"
    : Matching<Segments>
  : never;

/** The route that these segments lead to. */
type RouteOf<Segments> = MatchingEach<Alternatives<Segments>>;

type Operation<M extends Method, R> = R extends Route ? Api.paths[R][Lowercase<M>] : never;

/** The routes that have this method. */
type RouteWith<M extends Method> = {
  [R in Route]: [Operation<M, R>] extends [never] ? never : R;
}[Route];

type QueryNamesOf<Op> = Op extends { parameters: { query?: infer Query } }
  ? [Query] extends [never]
    ? never
    : keyof Query
  : never;

/** Accepts any value if there are no `Names`. Otherwise the compiler's error lists them. */
type NoneOf<Names> = [Names] extends [never] ? unknown : { "the API lacks": Names };

/** Refuses the parameters of `Query` that the route lacks. */
type KnownQuery<Query, R> = NoneOf<Exclude<keyof Query, QueryNamesOf<Operation<Method, R>>>>;

type JsonOf<Message> = Message extends { content: { "application/json": infer Json } }
  ? Json
  : never;

type BodyOf<Op> = Op extends { requestBody?: infer Message } ? JsonOf<Message> : never;

/** The body that a route takes. Definitions are sent as the text of a file. */
type RequestBody<M extends Method, R> = R extends "/definitions"
  ? string
  : [BodyOf<Operation<M, R>>] extends [never]
    ? Record<string, never>
    : BodyOf<Operation<M, R>>;

/** The names of the fields of `Given` that `Wanted` lacks, at any depth. */
type UnknownFields<Given, Wanted> = [keyof Wanted] extends [never]
  ? never
  : Given extends string | number | boolean | readonly unknown[] | undefined
    ? never
    : {
        [Name in keyof Given]-?: Name extends keyof Wanted
          ? UnknownFields<Given[Name], Wanted[Name]>
          : Name;
      }[keyof Given];

/** The body `Given`, if the route takes it. TypeScript alone overlooks fields that were spread. */
type CheckedBody<Given, M extends Method, R> = Given &
  NoInfer<RequestBody<M, R> & NoneOf<UnknownFields<Given, RequestBody<M, R>>>>;

type Success<Op> = Op extends { responses: infer Responses }
  ? JsonOf<Responses[keyof Responses & (200 | 201 | 202)]>
  : never;

/** A row with only the fields that the parameter `columns` names. */
type WithColumns<Row, Query> = Query extends { columns: infer Names }
  ? Pick<Row, Split<Names, ",">[number] & keyof Row>
  : Row;

/** A list comes as a page if the query has the parameter `page`, and as an array if not. */
type Shaped<Json, Query> = Json extends (infer Row)[]
  ? Query extends { page: unknown }
    ? never
    : WithColumns<Row, Query>[]
  : Json extends { page_count: number; items: (infer Row)[] }
    ? Query extends { page: unknown }
      ? Omit<Json, "items"> & { items: WithColumns<Row, Query>[] }
      : never
    : Json;

/** What a route answers to this method and query. */
type Reply<M extends Method, R, Query = unknown> = Shaped<Success<Operation<M, R>>, Query>;
