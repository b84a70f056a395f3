// Types for what JSON does to a task's arguments and result.

type Primitive = string | number | boolean | null | undefined;
/** A type that is assignable to this needs no mapping, which also ends the recursion for recursive types. */
type Json = Primitive | readonly Json[] | { readonly [key: string]: Json };
/** What JSON drops, empties or rejects. */
type Lost =
  | bigint
  | symbol
  | ((...args: never[]) => unknown)
  | ReadonlyMap<unknown, unknown>
  | ReadonlySet<unknown>
  | ArrayBuffer
  | ArrayBufferView
  | RegExp
  | Promise<unknown>;

/** `T` after a trip through JSON. A `Date` becomes a string, and a `Map`, a method or the like becomes `unknown`. */
export type Jsonified<T> = unknown extends T
  ? T
  : T extends Json
    ? T
    : T extends { toJSON(): infer Written }
      ? Written
      : T extends Lost
        ? unknown
        : { [K in keyof T]: Jsonified<T[K]> };

/** The arguments as a handler gets them. An async iterable is that of `Task.stream`. */
type Arrived<Input> = {
  [K in keyof Input]: Input[K] extends AsyncIterable<infer Item> ? AsyncIterable<Jsonified<Item>> : Jsonified<Input[K]>;
};

/** Makes a handler a type error if its arguments would not arrive as it declares them. */
export type SurvivesJson<Input> = [Jsonified<Input>] extends [Input]
  ? unknown
  : [Arrived<Input>] extends [Input]
    ? unknown
    : "arguments travel as JSON: declare a Date as a string, or convert it with an input schema";
