// Starts `raftoral lsp` and `raftoral dap`, and leaves everything else to them.
const { DebugAdapterExecutable, debug, workspace } = require("vscode");
const { LanguageClient } = require("vscode-languageclient/node");

let client;

function activate(context) {
  const [command, ...args] = workspace.getConfiguration("raftoral").get("command");
  context.subscriptions.push(
    debug.registerDebugAdapterDescriptorFactory("raftoral", {
      createDebugAdapterDescriptor: (session) =>
        new DebugAdapterExecutable(command, [...args.slice(0, -1), "dap"], {
          cwd: session.workspaceFolder?.uri.fsPath,
        }),
    }),
  );
  client = new LanguageClient(
    "raftoral",
    "Raftoral",
    { command, args },
    { documentSelector: [{ language: "rwf" }] },
  );
  return client.start();
}

function deactivate() {
  return client?.stop();
}

module.exports = { activate, deactivate };
