<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>understudy witness</short>
  <description>Quorum witness. Allow access only from the nodes of its clusters.</description>
  <port protocol="tcp" port="7409"/>
</service>
