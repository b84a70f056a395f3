// Reads the shell commands in the server's advice.

/** A word is made of quoted parts, escaped characters and plain characters. */
const WORD = /(?:'[^']*'|\\.|[^\s'\\])+/gs;
const QUOTED = /'([^']*)'|\\(.)/gs;

/** Splits a command into `{ words, flags }`. Each flag is taken to have a value, as in `--group acme` or `--group=acme`. */
export function parseCommand(command) {
  const rest = (command.match(WORD) ?? []).map((word) => word.replace(QUOTED, "$1$2"));
  const words = [];
  const flags = {};
  while (rest.length > 0) {
    const word = rest.shift();
    const [, flag, value] = word.match(/^--([a-z-]+)(?:=(.*))?$/s) ?? [];
    if (word === "--") words.push(...rest.splice(0));
    else if (flag) flags[flag] = value ?? rest.shift();
    else words.push(word);
  }
  return { words, flags };
}
