# An etcd image in which only the server is replaced, so that etcdctl in health checks and scripts keeps working.
#
#     docker build -t lograft .
#     docker build -t lograft-etcd --build-arg BASE=YOUR_ETCD_IMAGE deploy/etcd
#
# Set ETCD_PATH if the base has its server elsewhere. `docker run --rm --entrypoint etcd lograft-etcd --version` must
# name Lograft.
ARG BASE
ARG LOGRAFT=lograft

FROM $LOGRAFT AS program

FROM $BASE
ARG ETCD_PATH=/usr/local/bin/etcd
COPY --from=program /lograft $ETCD_PATH
COPY --from=program /lograft /usr/local/bin/lograft
