// The build bundles `ws` into this module. As a dependency it fails in an application's ES-module bundle, where it
// cannot `require` Node's modules, and under jsdom, which selects its stub for browsers.

export { WebSocket } from "ws";
