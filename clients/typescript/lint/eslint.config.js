// Run with `.ci/clients typescript console`, which copies this directory to target/ci and installs the linters there.
import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import ts from "typescript-eslint";

export default defineConfig(
  { ignores: ["src/proto/"] },
  js.configs.recommended,
  ts.configs.recommendedTypeChecked,
  {
    languageOptions: { parserOptions: { projectService: true, tsconfigRootDir: process.cwd() } },
    rules: {
      // The test runner awaits these itself.
      "@typescript-eslint/no-floating-promises": [
        "error",
        { allowForKnownSafeCalls: [{ from: "package", package: "node:test", name: ["test", "describe", "suite"] }] },
      ],
      // Methods such as `close` and `Symbol.asyncDispose` must return promises even if they have nothing to await.
      "@typescript-eslint/require-await": "off",
    },
  },
  // The console's scripts. The type checker knows the browser's globals.
  { files: ["*.js"], rules: { "no-undef": "off" } },
);
