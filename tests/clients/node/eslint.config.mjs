import js from "@eslint/js";
import globals from "globals";

export default [
  { ignores: ["src/admin/page/uplot/"] },
  js.configs.recommended,
  { files: ["tests/**"], languageOptions: { globals: globals.node } },
  { files: ["src/admin/page/**"], languageOptions: { globals: globals.browser } },
];
