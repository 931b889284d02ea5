#!/usr/bin/env bash
# Lints and type-checks every shell, Python and JavaScript file that is not listed in .config/lint-exempt.txt.
#
# Files are recognized by their extension or their #! line. The script needs Node.js 26, ShellCheck and Python's venv module
# (`scripts/test.sh quick` installs the last two), and installs pinned versions of the other tools into target/tools.
set -euo pipefail
cd "$(dirname "$0")/.."
[ $# = 0 ] || { sed -n '2,5s/^# \{0,1\}//p' scripts/lint.sh >&2; exit 2; }
node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' 2>/dev/null ||
  { echo "lint.sh: the checks of JavaScript need Node.js 26 or newer; install it from https://nodejs.org" >&2; exit 1; }
python_tools=(mypy==2.5.0 ruff==0.17.8)
javascript_tools=(eslint@10.17.0 @eslint/js@10.0.1 globals@17.16.0 typescript@7.1.2)

# The directory is named after the versions, so changing a version triggers a new installation.
versions=$(cksum <<<"${python_tools[*]} ${javascript_tools[*]}")
tools=$(realpath -m "${CARGO_TARGET_DIR:-target}")/tools/lint-${versions%% *}
if [ ! -e "$tools/installed" ]; then
  python3 -m venv "$tools"
  "$tools/bin/pip" install --quiet --disable-pip-version-check --no-compile "${python_tools[@]}"
  npm install --prefix "$tools" --loglevel error --ignore-scripts --no-audit --no-fund "${javascript_tools[@]}" >/dev/null
  touch "$tools/installed"
fi
export PATH=$tools/bin:$tools/node_modules/.bin:$PATH NODE_PATH=$tools/node_modules

shell=() python=() javascript=()
while IFS= read -r file; do
  read -r -n 200 first_line <"$file" || true
  [[ $first_line =~ ^#!\ ?/ ]] || first_line=
  case $file:$first_line in
    *.py:* | *:*python*) python+=("$file") ;;
    *.js:* | *.[cm]js:*) javascript+=("$file") ;;
    *.sh:* | *.bash:* | *:*sh | *:*sh\ *) shell+=("$file") ;;
  esac
done < <(find . -type d \( -name .git -o -name target -o -name node_modules -o -name .venv -o -path "./${tools#"$PWD"/}" \) -prune \
  -o -type f -printf '%P\n' | grep -vxFf .config/lint-exempt.txt)
echo "checking ${#shell[@]} shell, ${#python[@]} Python and ${#javascript[@]} JavaScript files"

status=0
shellcheck "${shell[@]}" || status=1
ruff check --quiet --no-cache "${python[@]}" || status=1
# Imported files supply their types, but errors in them are not reported, because they may be exempt.
mypy --strict --scripts-are-modules --follow-imports silent --no-error-summary --cache-dir "$tools/cache" "${python[@]}" || status=1
eslint --config .config/eslint.config.cjs --max-warnings 0 "${javascript[@]}" || status=1
# For the same reason, tsc runs without --checkJs and checks only the files that ask for it.
for file in "${javascript[@]}"; do
  [ "$(grep -vm1 '^#!' "$file")" = '// @ts-check' ] || { echo "$file: begin the file with '// @ts-check'" >&2; status=1; }
done
# Only a project file can tell tsc where the packages are.
node -e 'const [modules, ...files] = process.argv.slice(1);
  console.log(JSON.stringify({ compilerOptions: { paths: { "*": [modules + "/*"] } }, files }))' \
  "$NODE_PATH" "${javascript[@]/#/$PWD/}" >"$tools/tsconfig.json"
tsc --project "$tools" --allowJs --noEmit --strict --skipLibCheck --target es2022 --module preserve || status=1
exit "$status"
