// The paths are relative to the root of the repository.

import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import globals from "globals";

const CONSOLE = "src/program/console/web/**";

export default defineConfig(
  js.configs.recommended,
  { rules: { eqeqeq: "error", "no-var": "error", "prefer-const": "error" } },
  { files: [`${CONSOLE}/*.js`], languageOptions: { globals: globals.browser } },
  { ignores: [CONSOLE], languageOptions: { globals: globals.nodeBuiltin } },
  // These are scripts with a `#!` line, which have no extension.
  { files: ["**/!(*.*)"] },
);
