# The backend and the page of docs/examples/messenger. Build from the root of the repository.
FROM node:22-bookworm-slim AS page
WORKDIR /library
COPY crates/chat-js/package.json crates/chat-js/package-lock.json ./
RUN npm ci --no-audit --no-fund
COPY crates/chat-js/src src
COPY crates/chat-js/tsconfig.json ./
COPY docs/examples/messenger/page /page
RUN node_modules/.bin/esbuild /page/app.js --bundle --minify --format=esm --outfile=/app.js \
    --alias:@magpiemq/chat=/library/src/index.ts --alias:@magpiemq/chat/window=/library/src/window.ts

FROM python:3.11-slim-bookworm
COPY docs/examples/messenger/requirements.txt /messenger/
RUN pip install --no-cache-dir --disable-pip-version-check --root-user-action=ignore -r /messenger/requirements.txt
# While a volume is empty, each new container changes its owner.
RUN install -d -o 10001 -g 10001 -m 0700 /keys /database && touch /keys/.keep
COPY --chown=10001:10001 docs/examples/messenger /messenger
COPY --from=page /app.js /messenger/
# The uid of the nodes, which read the same keys.
USER 10001:10001
WORKDIR /keys
ENV BUNDLE=/messenger/app.js DATABASE=/database/messenger.db PYTHONUNBUFFERED=1
