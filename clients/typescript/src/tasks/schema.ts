import { invalid } from "../errors.js";

/** A validator that implements [Standard Schema](https://standardschema.dev), as Zod, Valibot and ArkType do. */
export interface Schema<Input = unknown, Output = Input> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Validation<Output> | Promise<Validation<Output>>;
    readonly types?: { readonly input: Input; readonly output: Output } | undefined;
  };
}

type Validation<Output> =
  { readonly value: Output; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/** Returns the validated arguments of a task, in a promise if the schema is asynchronous. Throws if they do not fit. */
export function validate(task: string, schema: Schema, value: unknown): unknown {
  const result = schema["~standard"].validate(value);
  return result instanceof Promise ? result.then((it) => unwrap(task, it)) : unwrap(task, result);
}

/** Whether the schema's output does not depend on `key`. A schema that renames the key still uses it. */
export async function ignoresKey(schema: Schema, given: object, key: string): Promise<boolean> {
  const withValue = (value: unknown) => schema["~standard"].validate({ ...given, [key]: value });
  try {
    const [first, second] = [await withValue("probe"), await withValue(undefined)];
    return !first.issues && JSON.stringify(first) === JSON.stringify(second);
  } catch {
    return false;
  }
}

function unwrap(task: string, result: Validation<unknown>): unknown {
  if (!result.issues) return result.value;
  const issues = result.issues.map(({ path = [], message }) => {
    const keys = path.map((part) => String(typeof part === "object" ? part.key : part));
    return keys.length > 0 ? `${keys.join(".")}: ${message}` : message;
  });
  throw invalid(`the arguments of task "${task}" are not valid: ${issues.join("; ")}`);
}
