"""The Expo example compiles for Android and iOS, and the SQLite store works on `node:sqlite` and `better-sqlite3`.

Metro's bundle of the chat library runs against three nodes with only React Native's globals, but on no device. The suite needs the npm registry, and
micromamba to install Node 24.
"""
