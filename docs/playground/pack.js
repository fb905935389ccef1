// Runs pack.py under Pyodide, which fills the folder `runtime`. build.py runs it in a copy of this folder.
import fs from "node:fs";
import { loadPyodide } from "pyodide";

// The other dependencies are for servers and terminals.
const USED = ["raftoral", "lark", "msgpack", "msgspec", "pygments", "httpx2", "httpx2_jsfetch", "idna"];

const python = await loadPyodide();
for (const wheel of fs.readdirSync("wheels").filter((name) => USED.includes(name.split("-")[0]))) {
  python.unpackArchive(new Uint8Array(fs.readFileSync(`wheels/${wheel}`)), "zip", { extractDir: "/packages" });
}
python.FS.writeFile("/packages/bridge.py", fs.readFileSync("bridge.py", "utf8"));
fs.mkdirSync("runtime");
python.mountNodeFS("/output", "runtime");
python.runPython("import sys; sys.path.insert(0, '/packages'); sys.dont_write_bytecode = True");
python.runPython(fs.readFileSync("pack.py", "utf8"));
fs.renameSync("runtime/examples.json", "page/examples.json");
for (const name of ["pyodide.mjs", "pyodide.asm.mjs", "pyodide.asm.wasm"]) {
  fs.copyFileSync(`node_modules/pyodide/${name}`, `runtime/${name}`);
}
for (const name of fs.readdirSync("runtime")) fs.chmodSync(`runtime/${name}`, 0o644);
